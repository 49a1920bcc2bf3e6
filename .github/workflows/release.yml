# Makes, checks and uploads a release when its tag is pushed.
# docs/internals/releasing.md has the owner's steps.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    container: {image: "rust:1.100.1-bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v7
        with: {fetch-depth: 0}
      - uses: actions/setup-go@v7
        with: {go-version-file: clients/go/go.mod}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/hosted.sh release
      - uses: actions/upload-artifact@v7
        with: {name: dist, path: dist}

  docker:
    needs: build
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - uses: actions/setup-python@v7
        with: {python-version: "3.15"}
      - run: server/packages/checks/containers.py

  registries:
    needs: build
    runs-on: ubuntu-latest
    container: {image: "rust:1.100.1-bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/hosted.sh publish --check
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          MAVEN_SIGNING_KEY: ${{ secrets.MAVEN_SIGNING_KEY }}
          MAVEN_SIGNING_PASSPHRASE: ${{ secrets.MAVEN_SIGNING_PASSPHRASE }}
          MAVEN_TOKEN: ${{ secrets.MAVEN_TOKEN }}

  publish:
    needs: [docker, registries]
    runs-on: ubuntu-latest
    container: {image: "rust:1.100.1-bookworm", options: --privileged --init}
    # The registries trust only this environment of this file.
    environment: release
    permissions:
      contents: write
      id-token: write
      packages: write
    strategy:
      fail-fast: false
      matrix:
        target: [rust, python, node, java, image, chart, go, files]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - if: matrix.target == 'node'
        uses: actions/setup-node@v7
        with: {node-version: 26}
      - if: matrix.target == 'rust'
        id: crates
        uses: rust-lang/crates-io-auth-action@v1
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/hosted.sh publish ${{ matrix.target }}
        env:
          CARGO_REGISTRY_TOKEN: ${{ steps.crates.outputs.token }}
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          MAVEN_SIGNING_KEY: ${{ matrix.target == 'java' && secrets.MAVEN_SIGNING_KEY || '' }}
          MAVEN_SIGNING_PASSPHRASE: ${{ matrix.target == 'java' && secrets.MAVEN_SIGNING_PASSPHRASE || '' }}
          MAVEN_TOKEN: ${{ matrix.target == 'java' && secrets.MAVEN_TOKEN || '' }}
