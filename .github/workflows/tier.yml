name: Test tier

on:
  workflow_call:
    inputs:
      arguments:
        description: Arguments of .ci/run, separated by spaces
        type: string
        default: ""
      postgresql:
        description: The only major version to test
        type: string
        default: ""
      report:
        description: Name under which the results are kept
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: python:3.14-bookworm
      # The tests create namespaces and mounts, and orphaned servers must be reaped.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the test of mixed versions runs the last release
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run --junitxml=results.xml ${{ inputs.arguments }}
        env:
          HOLDFAST_TESTED_PG_MAJOR: ${{ inputs.postgresql }}
          # The clone belongs to the runner's user, and the container runs as root.
          GIT_CONFIG_COUNT: "1"
          GIT_CONFIG_KEY_0: safe.directory
          GIT_CONFIG_VALUE_0: "*"
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: ${{ inputs.report }}
          path: results.xml
