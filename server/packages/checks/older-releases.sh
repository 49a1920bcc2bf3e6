#!/usr/bin/env bash
# Stops a cluster of each release before the latest one, which CI tests, and starts it as this version.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# Two releases with the version 0.1.0, then 0.2.0 to 0.7.0.
folders="$(.ci/fetch/earlier-releases.sh 7183b8047b20bdd1888cc48deac97413f132aa85 \
  575ad698be386237459e8398cf8020264b74470c 8cfa1385c7d464ec84cf35032bce0e47f6ab16c8 \
  c452694a6e3541e2c85f82a58435df913f1d9ddf dd980f5ca69410ef9f9a14c6833249d1b5943eb0 \
  d01264a8fda6ff688e93c624372abb683c147dde 57c2e6aba8a242606db32de9128877c0122516d3 \
  a467fd66f8024b1ed73c1ceeddb29472f7e6c29e)"
mapfile -t releases <<< "$folders"

for release in "${releases[@]}"; do
  TENURE_EARLIER="$release/tenured" cargo test --locked --workspace --test server cold_upgrade:: -- --ignored
done
