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
  # A patch release of containerd can change behaviour that we rely on
  # (docs/design/internals.md#what-we-rely-on-in-containerd).
  containerd:
    strategy:
      fail-fast: false
      matrix:
        series: ["2.0", "2.3", "2.4"] # those that containerd's RELEASES.md lists as maintained
    uses: ./.github/workflows/run.yml
    with:
      command: make containerd-newest SERIES=${{ matrix.series }}
  # Looks for known vulnerabilities in the packages that users get. It is no make target, because it always needs the network.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: |
          python3 -m venv .venv
          .venv/bin/python -m pip install --quiet --no-deps --require-hashes -r requirements/audit.txt
          .venv/bin/pip-audit --strict --disable-pip --require-hashes -r requirements/run.txt
      # The image's Python is pinned, and Dependabot can't move that pin. If conda-forge has a newer build, commit this change.
      - run: image/lock.sh && git diff --exit-code
        if: ${{ !cancelled() }}
