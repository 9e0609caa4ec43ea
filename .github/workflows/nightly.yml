name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    strategy:
      fail-fast: false
      matrix:
        part: [1/6, 2/6, 3/6, 4/6, 5/6, 6/6]
    uses: ./.github/workflows/tier.yml
    with:
      arguments: --all --part=${{ matrix.part }} --shuffle=${{ github.run_number }}
      report: extended-${{ strategy.job-index }}
