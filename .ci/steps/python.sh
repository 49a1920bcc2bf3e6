#!/usr/bin/env bash
# Checks the client library for Python: linters, types, and tests against three members with faults
# (the given server, built tenured by default).
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="$(realpath "${1:-$binaries/tenured}")"
bare="$(python_tools pytest pytest==9.2.0)"
tools="$(python_tools python ruff==0.17.8 mypy==2.5.0 pytest==9.2.0 anyio==4.17.0 eventlet==0.41.4 \
  gevent==26.9.0 uvloop==0.24.0 "psycopg[binary]==3.3.11" tooz==9.2.0 uvicorn==0.59.1)"

(
  cd clients/python
  "$tools/ruff" format --check . ../conformance
  "$tools/ruff" check . ../conformance
  "$tools/mypy" --strict src examples ../conformance
  export PYTHONPATH="$PWD/src"

  # The tests mostly wait, so two runs share the time. Those that need no other package run without
  # any, which shows that the library needs none.
  integrations="anyio or eventlet or gevent or uvicorn or uvloop or postgres or tooz"
  pytest=(-m pytest --quiet -p no:cacheprovider tests -k)
  (../conformance/cluster.py run "$server" "$bare/python" "${pytest[@]}" "not ($integrations)" 2>&1 |
    sed "s/^/bare: /") &
  bare_run=$!
  status=0
  pg_virtualenv -t ../conformance/cluster.py run "$server" "$tools/python" "${pytest[@]}" "$integrations" || status=$?
  wait "$bare_run" || status=$?
  test "$status" = 0

  for example in examples/*.py; do ../conformance/cluster.py run "$server" python3 "$example"; done
)
if [ -n "${TENURE_LONG:-}" ]; then
  # tooz brings its own tests, which import all of its drivers.
  "$tools/pip" install --quiet "tooz[etcd3gw,ipc,memcached,redis]==9.2.0" fixtures testtools -e clients/python
  clients/conformance/cluster.py run "$server" sh -c \
    'TOOZ_TEST_URL="tenure://${TENURE_ENDPOINTS%%,*}" exec "$0" --quiet --pyargs tooz.tests.test_coordination' "$tools/pytest"
fi
