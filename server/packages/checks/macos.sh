#!/usr/bin/env bash
# Type-checks the server, the command line and the Go library for macOS, and the Go library for
# Windows. Nothing is linked or run. This is a release step, because it compiles all dependencies
# again. Needs `rustup target add aarch64-apple-darwin`. Arguments are passed to cargo.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

libraries="$(rustc --print target-libdir --target aarch64-apple-darwin)"
[ -d "$libraries" ] || die "Rust's target for macOS is missing; run 'rustup target add aarch64-apple-darwin'"

# zig compiles the C code of AWS-LC. That of mimalloc needs Apple's SDK, so its build script is skipped.
tools="$(python_tools zig cargo-zigbuild==0.25.1 ziglang==0.17.1)"
PATH="$tools:$PATH" cargo-zigbuild check --locked --target aarch64-apple-darwin --bin tenured --bin tenure \
  --config 'target.aarch64-apple-darwin.mimalloc.rustc-link-lib=[]' "$@"

for system in darwin windows; do
  GOOS="$system" GOARCH=arm64 go build -C clients/go .
done
