#!/usr/bin/env bash
# Tests how all clients choose and leave a member (clients/conformance/README.md). It needs an idle
# machine: on a busy one, members really are slow, and clients are right to leave them.
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver
PYTHONPATH=clients/conformance exec python3 -m sites --short
