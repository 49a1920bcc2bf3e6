#!/usr/bin/env bash
# Tests that all libraries outlast outages, recoveries and recreated servers (clients/conformance/README.md).
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver
PYTHONPATH=clients/conformance exec python3 -m outages "$@"
