#!/usr/bin/env bash
# Runs the formatters, the linters and the other checks of `just static`.
set -euo pipefail
cd "$(dirname "$0")/../.."

PATH="$(.ci/fetch/checkers.sh):$PATH"
# In the usual directory, other steps would wait for Cargo's lock.
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}/static"

nice just static
# Alone, the client lacks the features that other crates enable in its dependencies.
nice cargo clippy --locked --package tenure-client --features tls -- -D warnings
nice server/fuzz/run check
