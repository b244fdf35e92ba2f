# The default suites, for every change. docs/testing.md describes them.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      # Tests mount small disks and make network namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # Built dependencies and Python environments. An older cache still has most of them.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/izar-tests
          key: izar-tests-${{ hashFiles('Cargo.*', 'vendor/**', '**/requirements.txt', 'tests/package-lock.json', 'tests/harness/**', 'tests/gpu/simulate', 'tests/gpu/simulator/Cargo.*', '.github/workflows/ci.yml') }}
          restore-keys: izar-tests-
      - run: .ci/run
