# The second tier of checks (docs/contributors/testing.md).
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    uses: ./.github/workflows/tier.yml
    with:
      target: ci-nightly
