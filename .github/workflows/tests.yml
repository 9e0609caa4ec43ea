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
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    uses: ./.github/workflows/tier.yml
    with:
      python: ${{ matrix.python }}
      report: python-${{ matrix.python }}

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
