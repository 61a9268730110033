name: nightly
on:
  schedule:
    - cron: 23 2 * * *
  workflow_dispatch:
permissions:
  contents: read
jobs:
  periodic:
    strategy:
      fail-fast: false
      matrix:
        job: [versions, clusters, serf, stress, release]
    uses: ./.github/workflows/run.yml
    with:
      command: make periodic JOB=${{ matrix.job }}
