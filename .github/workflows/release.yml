# The name of this file is part of each signature, and users verify it (CONTRIBUTING.md#publish-a-release).
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  presubmit:
    uses: ./.github/workflows/run.yml
    with:
      command: .ci/run
  periodic:
    strategy:
      matrix:
        job: [versions, clusters, serf, stress, release]
    uses: ./.github/workflows/run.yml
    with:
      # Fixed seeds, so that the commit decides whether a tag is published, and not chance. nightly.yml draws new ones.
      command: make periodic JOB=${{ matrix.job }} FIRST_SEED=0 SEEDS=1000 SOAK_MINUTES=60 FUZZ_SECONDS=180
  publish:
    needs: [presubmit, periodic]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: buildpack-deps:trixie # the image's Debian release
    permissions:
      contents: write # for the release on GitHub
      packages: write # for the image and the chart
      id-token: write # for keyless signatures
    env:
      TAG: ${{ github.ref_name }}
      GIT_CONFIG_COUNT: 1 # see run.yml
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the image has the date of the last commit that changed it
      - run: make release
        env:
          REGISTRY: ghcr.io/${{ github.repository_owner }}
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}
      - run: make publish
        env:
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
