#!/usr/bin/env bash
# Runs the recipes of docs/guides/fencing.md against PostgreSQL and Redis, with holders that are paused
# (the given server, built tenured by default). Further arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="$(realpath "${1:-$binaries/tenured}")"
require_binary "$server"
tools="$(python_tools fencing pytest==9.2.0 "psycopg[binary]==3.3.11")"

jars="$(mktemp)"
trap 'rm -f "$jars"' EXIT
mvn --batch-mode --quiet --file examples/tests/fencing -Dmdep.outputFile="$jars" \
  org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath

CLASSPATH=".:$(< "$jars")" PYTHONPATH="$PWD/clients/python/src:$PWD/clients/python/tests" \
  pg_virtualenv -t clients/conformance/cluster.py run "$server" \
  "$tools/python" -B -m pytest --quiet -p no:cacheprovider examples/tests/fencing "${@:2}"
