#!/usr/bin/env bash
# Runs the type checker and the linter on the web console and its tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

CONSOLE_TOOLS="$(.ci/fetch/console-tools.sh)"
export CONSOLE_TOOLS

"$CONSOLE_TOOLS/node_modules/.bin/tsc" --project server/console
"$CONSOLE_TOOLS/node_modules/.bin/eslint" --config server/tests/console/eslint.config.mjs server/console server/tests/console
