#!/usr/bin/env bash
# Runs the end-to-end test of holders (clients/conformance/README.md), by default for two minutes.
# Arguments are passed on; see --help. Needs cargo, go and python3.
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver

export PYTHONPATH=clients/conformance
python3 -m unittest --quiet holders.test_checker
exec python3 -m holders "$@"
