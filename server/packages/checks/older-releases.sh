#!/usr/bin/env bash
# Runs the upgrade and rollback tests against the releases before the latest one, which CI tests.
# Both have the version 0.1.0.
set -euo pipefail
cd "$(dirname "$0")/../../.."

folders="$(.ci/fetch/earlier-releases.sh 7183b8047b20bdd1888cc48deac97413f132aa85 575ad698be386237459e8398cf8020264b74470c)"

TENURE_EARLIER="$(tail -n 1 <<< "$folders")/tenured" cargo test --locked --workspace earlier_release -- --ignored

# Only the rolling upgrade: the first release lacks `tenure secure`, and hashes some histories differently.
TENURE_EARLIER="$(head -n 1 <<< "$folders")/tenured" cargo test --locked --workspace --test cluster \
  rolling_upgrade_from_earlier_release -- --ignored
