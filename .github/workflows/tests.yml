# Runs all tests, divided among six machines.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    name: Part ${{ matrix.partition }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        partition: [1, 2, 3, 4, 5, 6]
    steps:
      - uses: actions/checkout@v4
      - name: Install micromamba, which provides other versions of PostgreSQL
        uses: mamba-org/setup-micromamba@v2
      - name: Provide Compose under the name that the tests use
        run: |
          printf '#!/bin/sh\nexec docker compose "$@"\n' | sudo tee /usr/local/bin/docker-compose
          sudo chmod +x /usr/local/bin/docker-compose
      # Root can inject network and disk faults. The servers' user must be able to reach the binaries.
      - name: Run the tests
        env:
          PARTITION: ${{ matrix.partition }}/${{ strategy.job-total }}
        run: |
          chmod o+x "$HOME"
          sudo --preserve-env env "PATH=$PATH" ./test.sh --all --require-tools --partition "$PARTITION"
