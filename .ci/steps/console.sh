#!/usr/bin/env bash
# Tests the web console in a real browser beside three members (the given server, built tenured by default).
# With CONSOLE_PICTURES=FOLDER it takes a picture of each page instead of running the tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

programs="$(realpath "$(dirname "${1:-$binaries/tenured}")")"
CONSOLE_TOOLS="$(.ci/fetch/console-tools.sh)"
export CONSOLE_TOOLS
export TENURE="$programs/tenure" TENURED="$programs/tenured"
# A browser drops its requests whenever the machine's network changes, as it does when other tests remove theirs.
# shellcheck disable=SC2016,SC2046 # the inner shell expands it; the option may be absent
alone() { unshare $([ "$(id -u)" = 0 ] || echo --map-root-user) --net bash -c 'ip link set lo up && exec "$@"' alone "$@"; }
if [ -n "${CONSOLE_PICTURES:-}" ]; then
  TENURE_CONSOLE=full alone clients/conformance/cluster.py run "$programs/tenured" node server/tests/console/pictures.mjs
  exit
fi
alone node --test --test-concurrency=1 server/tests/console/{secured,users}.mjs
for tests in test actions conditions requests values states knowledge outages; do
  TENURE_CONSOLE=full TENURE_CHECK_NETWORKS=127.0.0.1/32 alone clients/conformance/cluster.py run "$programs/tenured" \
    node --test "server/tests/console/$tests.mjs"
done
