#!/usr/bin/env bash
# Runs the upgrade and rollback tests against the releases before the latest one, which CI tests.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# Two releases with the version 0.1.0, then 0.2.0 to 0.5.0.
folders="$(.ci/fetch/earlier-releases.sh 7183b8047b20bdd1888cc48deac97413f132aa85 \
  575ad698be386237459e8398cf8020264b74470c 8cfa1385c7d464ec84cf35032bce0e47f6ab16c8 \
  c452694a6e3541e2c85f82a58435df913f1d9ddf dd980f5ca69410ef9f9a14c6833249d1b5943eb0 \
  d01264a8fda6ff688e93c624372abb683c147dde)"
mapfile -t releases <<< "$folders"

for release in "${releases[@]:1}"; do
  TENURE_EARLIER="$release/tenured" cargo test --locked --workspace earlier_release -- --ignored
done

# Only the rolling upgrade: the first release lacks `tenure secure`, and hashes some histories differently.
TENURE_EARLIER="${releases[0]}/tenured" cargo test --locked --workspace --test server \
  rolling_upgrade_from_earlier_release -- --ignored
