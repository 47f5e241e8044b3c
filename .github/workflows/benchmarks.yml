# The third tier of checks. Start it by hand before a release, and commit its results (docs/contributors/releasing.md).
name: Benchmarks

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tier.yml
    with:
      target: test-release

  benchmarks:
    strategy:
      fail-fast: false
      matrix:  # as in tests/benchmarks/release.py; together, they could exceed the time limit of one job
        name: [clock, finetune, methods, scale, sync]
    uses: ./.github/workflows/tier.yml
    with:
      target: ci-release
      args: ${{ matrix.name }}
