#!/usr/bin/env bash
# Type-checks the server, the command line and the Go library for macOS, and the Go library for
# Windows. Nothing is linked or run. This is a release step, because it compiles all dependencies
# again. Needs `rustup target add aarch64-apple-darwin`. Arguments are passed to cargo.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# zig compiles the C code of ring. That of mimalloc needs Apple's SDK, so its build script is skipped.
tools="${TENURE_PEERS:-$HOME/.cache/tenure-peers}/zig-1"
if [ ! -x "$tools/bin/cargo-zigbuild" ]; then
  rm -rf "$tools"
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet cargo-zigbuild==0.24.1 ziglang==0.15.2
fi
PATH="$tools/bin:$PATH" cargo-zigbuild check --locked --target aarch64-apple-darwin --bin tenured --bin tenure \
  --config 'target.aarch64-apple-darwin.mimalloc.rustc-link-lib=[]' "$@"

for system in darwin windows; do
  GOOS="$system" GOARCH=arm64 go build -C clients/go .
done
