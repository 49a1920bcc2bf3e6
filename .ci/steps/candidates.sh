#!/usr/bin/env bash
# Tests that the candidates of all clients outlast outages and refusals, give up failed terms, and
# report final ranks (clients/conformance/README.md).
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver
PYTHONPATH=clients/conformance exec python3 -m candidates "$@"
