#!/usr/bin/env bash
# Runs the upgrade and rollback tests against each earlier release.
set -euo pipefail
cd "$(dirname "$0")/.."

folders="$(.ci/earlier-releases.sh)"
while IFS= read -r folder; do
  TENURE_EARLIER="$folder/tenured" cargo test --locked --workspace earlier_release -- --ignored < /dev/null
done <<< "$folders"
