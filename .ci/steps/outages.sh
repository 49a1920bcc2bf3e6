#!/usr/bin/env bash
# Tests proxies and resolvers while hosts, members and links fail; see server/tests/interop/resolvers/outages.py.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server/tests/interop/resolvers/outages "${TENURE_BIN:-$binaries}"
