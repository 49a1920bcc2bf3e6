#!/usr/bin/env bash
# Runs the upgrade and rollback tests against the latest release. `just check-release` tests the
# older ones.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

folder="$(.ci/fetch/earlier-releases.sh "$latest_release")"
TENURE_EARLIER="$folder/tenured" cargo test --locked --workspace earlier_release -- --ignored
