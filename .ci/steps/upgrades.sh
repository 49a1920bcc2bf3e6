#!/usr/bin/env bash
# Runs the upgrade and rollback tests against the latest release.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

folder="$(.ci/fetch/earlier-releases.sh "$latest_release")"
export TENURE_EARLIER="$folder/tenured"
cargo test --locked --workspace --no-fail-fast --test server --test cli -- earlier_release --ignored
