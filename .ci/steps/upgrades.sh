#!/usr/bin/env bash
# Runs the upgrade and rollback tests against the earlier releases.
set -euo pipefail
cd "$(dirname "$0")/../.."

folders="$(.ci/fetch/earlier-releases.sh)"

TENURE_EARLIER="$(tail -n 1 <<< "$folders")/tenured" cargo test --locked --workspace earlier_release -- --ignored

# Only the rolling upgrade: the first release lacks `tenure secure`, and hashes some histories differently.
TENURE_EARLIER="$(head -n 1 <<< "$folders")/tenured" cargo test --locked --workspace --test cluster \
  rolling_upgrade_from_earlier_release -- --ignored
