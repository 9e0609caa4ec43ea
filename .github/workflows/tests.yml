name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  quick:
    uses: ./.github/workflows/tier.yml
    with:
      report: quick

  full:
    strategy:
      fail-fast: false
      matrix:
        postgresql: ["14", "15", "16", "17", "18"]
    uses: ./.github/workflows/tier.yml
    with:
      arguments: --full
      postgresql: ${{ matrix.postgresql }}
      report: postgresql-${{ matrix.postgresql }}
