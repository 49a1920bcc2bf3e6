#!/usr/bin/env bash
# Checks the TypeScript library and its benchmark: types, format, linters, the interface of the
# latest release, and tests against three members with faults. Needs Node.js 26 or later.
#
#   node.sh [--long] [SERVER]    --long adds the installed tarball: a failover, Jest and NestJS
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

long=false
if [ "${1:-}" = --long ]; then
  long=true
  shift
fi
server="$(realpath "${1:-$binaries/tenured}")"
export TENURE_BIN="${server%/*}"
require_binary "$server"
require_binary "$TENURE_BIN/tenure"
require_commit "$latest_release"

rm -rf clients/node/dist
bench/node/build --check

cd clients/node
npm run --silent lint
./compare "$latest_release" || die "the library must keep the interface of the latest release; see docs/operations/upgrading.md"
../conformance/cluster.py run "$server" npm test --silent

if $long; then
  ../conformance/cluster.py run "$server" node dist/test/acceptance/failover.js
  ../conformance/cluster.py run "$server" node dist/test/acceptance/frameworks.js
fi
