# Builds the release files for both architectures. For a tag, it attaches them to a draft release once all tests pass.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/tests.yml

  build:
    name: Build for ${{ matrix.architecture }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    steps:
      - uses: actions/checkout@v4
      # The binary must run with the C library of the oldest supported system.
      - name: Build the binary on Debian 12
        run: |
          docker run --rm --volume "$PWD:/src" --workdir /src rust:1-bookworm sh -ec '
            apt-get update && apt-get install -y --no-install-recommends libclang-dev
            cargo build --profile dist --locked --package synapsedb'
      - name: Build the release files
        run: scripts/release.sh --binary target/dist/synapsedb --output "$RUNNER_TEMP/files"
      - name: Start a cluster from the tarball
        run: |
          ./start.sh --yes --release "$RUNNER_TEMP"/files/*-linux-*.tar.gz
          python3 tests/integration/test_full_system.py
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: ${{ runner.temp }}/files
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mkdir files
          mv amd64/synapsedb* arm64/synapsedb* files
          cat amd64/SHA256SUMS arm64/SHA256SUMS >files/SHA256SUMS
          cd files
          sha256sum --check SHA256SUMS
          # The tag must name the version that was built.
          test -f "synapsedb-${GITHUB_REF_NAME#v}-linux-amd64.tar.gz"
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See docs/releases.md.' ./*
