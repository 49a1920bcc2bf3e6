#!/usr/bin/env bash
# Checks all Java modules: format, linters, nullness, and tests against three members with faults
# (the given server, built tenured by default). Further arguments go to Maven.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="$(realpath "${1:-$binaries/tenured}")"
export TENURE_BIN="${server%/*}"
require_binary "$server"
require_binary "$TENURE_BIN/tenure"
.ci/fetch/java.sh

# The linters run inside the compiler, which skips classes that are up to date.
cd clients/java
rm -rf ./*/target
../conformance/cluster.py run "$server" mvn --batch-mode --no-transfer-progress -Plint verify "${@:2}"
