#!/usr/bin/env bash
# Tests that the PostgreSQL nodes of examples/postgres lose no acknowledged row, and never acknowledge
# writes at once, through one round of each fault. The long form is `--rounds 20`.
#
#   postgres.sh [ARGUMENT...]    `--help` lists them; TENURED replaces the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="${TENURED:-$binaries/tenured}"
require_binary "$server"
tools="$(python_tools postgres "psycopg[binary]==3.3.11" psutil==7.2.2 dnspython==2.9.2)"

export PYTHONPATH="$PWD/clients/python/src:$PWD/clients/conformance${PYTHONPATH:+:$PYTHONPATH}"
exec "$tools/python" -B examples/postgres/tests/failover.py "$server" "$@"
