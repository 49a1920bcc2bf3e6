#!/usr/bin/env bash
# Runs the upgrade and rollback tests against a release.
#
#   upgrades.sh [COMMIT]    uses this release instead of the latest one
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

folder="$(.ci/fetch/earlier-releases.sh "${1:-$latest_release}")"
export TENURE_EARLIER="$folder/tenured"
cargo test --locked --workspace --no-fail-fast --test server --test cli -- earlier_release --ignored
