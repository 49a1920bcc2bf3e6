# Runs each step of `.ci/run` in a job of its own, and the README's tests on macOS.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "steps=$(.ci/run --list | jq --raw-input --null-input --compact-output '[inputs]')" >> "$GITHUB_OUTPUT"

  linux:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # The tests create network namespaces and mount file systems.
    container: {image: "rust:1.100.1-bookworm", options: --privileged --init}
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v7
        with: {fetch-depth: 0}
      - uses: actions/setup-go@v7
        with: {go-version-file: clients/go/go.mod}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/hosted.sh step ${{ matrix.step }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: cargo build --workspace --bin tenured --bin tenure
      - run: cargo test --workspace --no-fail-fast
