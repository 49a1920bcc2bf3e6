#!/usr/bin/env bash
# Runs the formatters and the linters.
#
#   static.sh [--all]    --all adds the links in the API documentation, and the fuzz targets
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

PATH="$(.ci/fetch/checkers.sh):$PATH"

# In the usual directory, other steps would wait for Cargo's lock. Only the dependencies are kept from
# earlier runs: Cargo would take the sources of an older checkout for checked.
export CARGO_TARGET_DIR="$cache/static"
seed_target "$CARGO_TARGET_DIR"
cargo clean --quiet --workspace

just format lint scripts licences spelling
# Alone, the client lacks the features that other crates enable in its dependencies.
cargo clippy --locked --package tenure-client --features tls -- -D warnings

if [ "${1:-}" = --all ]; then
  just documents
  rm -rf "$CARGO_TARGET_DIR/fuzz"
  server/fuzz/run check
fi
