#!/usr/bin/env bash
# Runs the end-to-end test of holders (clients/conformance/README.md). Arguments are passed on; see --help.
# Needs cargo, go, npm, python3, the packages of tools.sh, and root or user namespaces.
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver

export PYTHONPATH=clients/conformance PATH="$PATH:/usr/sbin"
python3 -m unittest --quiet holders.test_checker holders.test_environments
exec python3 -m holders "$@"
