#!/usr/bin/env bash
# Runs the end-to-end test of holders (clients/conformance/README.md), by default for four minutes.
# Arguments are passed on; see --help.
# Needs cargo, go, npm, python3, and root or user namespaces.
set -euo pipefail
cd "$(dirname "$0")/../.."

.ci/fetch/install.sh haproxy
.ci/fetch/java.sh
cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver

export PYTHONPATH=clients/conformance PATH="$PATH:/usr/sbin"
python3 -m unittest --quiet holders.test_checker holders.test_environments
exec python3 -m holders "$@"
