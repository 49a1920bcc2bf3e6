#!/usr/bin/env bash
# Runs the end-to-end tests of clients/conformance/README.md. Arguments go to that of holders; see --help.
# Needs cargo, go, npm, python3, the packages of tools.sh, and root or user namespaces.
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo build --locked --workspace --bin tenured --bin tenure --example holder_driver

export PYTHONPATH=clients/conformance PATH="$PATH:/usr/sbin"
python3 -m unittest --quiet holders.test_checker holders.test_environments
# Short TTLs need a quiet machine, which this step has.
PYTHONPATH="$PYTHONPATH:clients/python/src" clients/conformance/cluster.py run \
  "${CARGO_TARGET_DIR:-target}/debug/tenured" python3 -m restarts --count 2
exec python3 -m holders "$@"
