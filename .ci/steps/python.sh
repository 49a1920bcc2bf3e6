#!/usr/bin/env bash
# Checks the client library for Python: linters, types, and tests against three members with faults
# (the given server, built tenured by default).
set -euo pipefail
cd "$(dirname "$0")/../.."

oldest_python="$(.ci/fetch/python.sh 3.9 pytest==8.4.2)"
newest_python="$(.ci/fetch/python.sh 3.15 pytest==9.2.0)"

server="$(realpath "${1:-${CARGO_TARGET_DIR:-target}/debug/tenured}")"
tools="${TENURE_PEERS:-$HOME/.cache/tenure-peers}/languages-4"
if [ ! -x "$tools/bin/pytest" ]; then
  rm -rf "$tools"
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet ruff==0.17.8 mypy==2.5.0 pytest==9.2.0 anyio==4.17.0 \
    "eventlet==0.41.4" "gevent==26.9.0" "uvloop==0.24.0" "psycopg[binary]==3.3.11" "tooz==9.2.0" \
    "uvicorn==0.58.0" >&2
fi

(
  cd clients/python
  "$tools/bin/ruff" format --check . ../conformance
  "$tools/bin/ruff" check . ../conformance
  "$tools/bin/mypy" --strict src examples ../conformance
  export PYTHONPATH="$PWD/src"

  # The tests mostly wait, so three runs share the time. Those that need other packages use the
  # system's Python, and all others both the oldest and the newest supported version.
  integrations="anyio or eventlet or gevent or uvicorn or uvloop or postgres or tooz"
  pytest=(-m pytest --quiet -p no:cacheprovider tests -k)
  runs=()
  for python in "$oldest_python" "$newest_python"; do
    (../conformance/cluster.py run "$server" "$python" "${pytest[@]}" "not ($integrations)" 2>&1 |
      sed "s/^/$("$python" --version): /") &
    runs+=($!)
  done
  status=0
  pg_virtualenv -t ../conformance/cluster.py run "$server" "$tools/bin/python" "${pytest[@]}" "$integrations" || status=$?
  for run in "${runs[@]}"; do wait "$run" || status=$?; done
  test "$status" = 0

  for example in examples/*.py; do ../conformance/cluster.py run "$server" python3 "$example"; done
)
if [ -n "${TENURE_LONG:-}" ]; then
  # tooz brings its own tests, which import all of its drivers.
  "$tools/bin/pip" install --quiet "tooz[etcd3gw,ipc,memcached,redis]==9.2.0" fixtures testtools -e clients/python
  clients/conformance/cluster.py run "$server" sh -c \
    'TOOZ_TEST_URL="tenure://${TENURE_ENDPOINTS%%,*}" exec "$0" --quiet --pyargs tooz.tests.test_coordination' "$tools/bin/pytest"
fi
