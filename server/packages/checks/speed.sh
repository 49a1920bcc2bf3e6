#!/usr/bin/env bash
# Builds this version and the latest release, and compares their speed with speed.py.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

earlier="$(.ci/fetch/earlier-releases.sh --release "$latest_release")"
cargo build --locked --release --workspace --bin tenured --bin tenure-bench

optimised="${CARGO_TARGET_DIR:-target}/release"
server/packages/checks/speed.py "$optimised/tenure-bench" "$earlier/tenured" "$optimised/tenured"
