#!/usr/bin/env bash
# Checks the web console: linter, types, and a real browser beside three members (the given server, built tenured by default).
# With CONSOLE_PICTURES=FOLDER it takes a picture of each page instead of running the tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

programs="$(realpath "$(dirname "${1:-$binaries/tenured}")")"
export CONSOLE_TOOLS="$cache/console-1"
if [ ! -e "$CONSOLE_TOOLS/complete" ]; then
  rm -rf "$CONSOLE_TOOLS"
  mkdir -p "$CONSOLE_TOOLS"
  npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$CONSOLE_TOOLS" \
    playwright-core@1.66.1 axe-core@4.14.1 typescript@7.1.2 eslint@10.17.0 @eslint/js@10.0.1 >&2
  touch "$CONSOLE_TOOLS/complete"
fi

"$CONSOLE_TOOLS/node_modules/.bin/tsc" --project server/console
"$CONSOLE_TOOLS/node_modules/.bin/eslint" --config server/tests/console/eslint.config.mjs server/console server/tests/console
export TENURE="$programs/tenure" TENURED="$programs/tenured"
# A browser drops its requests whenever the machine's network changes, as it does when other tests remove theirs.
# shellcheck disable=SC2016,SC2046 # the inner shell expands it; the option may be absent
alone() { unshare $([ "$(id -u)" = 0 ] || echo --map-root-user) --net bash -c 'ip link set lo up && exec "$@"' alone "$@"; }
if [ -n "${CONSOLE_PICTURES:-}" ]; then
  TENURE_CONSOLE=full alone clients/conformance/cluster.py run "$programs/tenured" node server/tests/console/pictures.mjs
  exit
fi
alone node --test server/tests/console/secured.mjs
TENURE_CONSOLE=full TENURE_CHECK_NETWORKS=127.0.0.1/32 alone clients/conformance/cluster.py run "$programs/tenured" \
  node --test --test-concurrency=1 server/tests/console/test.mjs
