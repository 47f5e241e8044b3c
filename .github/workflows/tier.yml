# Runs one tier of checks (docs/contributors/testing.md). The other workflows call this one.
name: Tier

on:
  workflow_call:
    inputs:
      target:
        description: A target of the Makefile
        type: string
        required: true
      args:
        description: The Makefile's ARGS
        type: string
        default: ""
      timeout-minutes:
        type: number
        default: 360

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: python:3.15-trixie  # .ci/run installs Debian's packages
      options: --init --privileged --shm-size=1g  # some tests make network namespaces, or mount a small disk
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu  # torch without the CUDA libraries
      PIP_NO_CACHE_DIR: "1"  # torch's CUDA build takes 6 GB, and the runner's disk is small
      TARGET: ${{ inputs.target }}
      ARGS: ${{ inputs.args }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"  # a benchmark stores the commit
      - run: .ci/run "$TARGET"
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: results-${{ inputs.target }}-${{ inputs.args }}
          path: |
            build/slow-tests.json
            docs/results
