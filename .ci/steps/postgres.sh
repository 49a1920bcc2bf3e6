#!/usr/bin/env bash
# Tests that the nodes of examples/postgres or examples/redis lose no acknowledged write, and never
# acknowledge writes at once, through a few faults. The long form is `--all --rounds 20`.
#
#   postgres.sh [--redis] [ARGUMENT...]    `--help` lists them; TENURED replaces the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

example=postgres
if [ "${1:-}" = --redis ]; then
  example=redis
  shift
fi

server="${TENURED:-$binaries/tenured}"
require_binary "$server"
tools="$(python_tools postgres "psycopg[binary]==3.3.11" psutil==7.2.2 dnspython==2.9.2)"

export PYTHONPATH="$PWD/clients/python/src:$PWD/clients/conformance:$PWD/examples/postgres/tests${PYTHONPATH:+:$PYTHONPATH}"
export PYTHONDONTWRITEBYTECODE=1
exec "$tools/python" "examples/$example/tests/${example}_failover.py" "$server" "$@"
