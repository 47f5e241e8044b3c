name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # release.yml runs the tests first

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.11-bookworm  # .ci/run installs Debian's packages
      options: --init --privileged --shm-size=1g  # some tests make network namespaces, or mount a small disk
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu  # torch without the CUDA libraries
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run

  cuda:  # needs no GPU
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make test-cuda
        env:
          PIP_NO_CACHE_DIR: "1"  # torch's CUDA build takes 6 GB, and the runner's disk is small
