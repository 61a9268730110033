name: test
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        target: [test, simulation, integration, e2e]
    uses: ./.github/workflows/make.yml
    with:
      arguments: ${{ matrix.target }}
