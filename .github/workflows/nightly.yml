# Every suite in its long form, and the advisories. Each has a job, so that one failure hides no other.
name: Nightly

on:
  schedule:
    - cron: "17 18 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          suites=$(.ci/run --list | cut -d: -f2 | xargs | jq --compact-output --raw-input 'split(" ")')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  suite:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # Suites start servers in containers and network namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade suite builds the last release from history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # What ci.yml has kept.
      - uses: actions/cache/restore@v4
        with:
          path: ~/.cache/izar-tests
          key: izar-tests-
          restore-keys: izar-tests-
      - run: .ci/run --long "$SUITE"
        env:
          SUITE: ${{ matrix.suite }}
