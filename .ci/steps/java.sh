#!/usr/bin/env bash
# Checks all Java modules: format, linters, nullness, compatibility with the latest release's public
# interface, and tests against three members with faults (the given server, built tenured by
# default). Further arguments go to Maven. Then runs the table of Spring's shutdowns, in its short
# form unless --all comes first.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

table=(--short)
if [ "${1:-}" = --all ]; then
  table=()
  shift
fi

server="$(realpath "${1:-$binaries/tenured}")"
export TENURE_BIN="${server%/*}"
require_binary "$server"
require_binary "$TENURE_BIN/tenure"

released="$cache/java-$latest_release"
if [ ! -e "$released/complete" ]; then
  require_commit "$latest_release"
  mkdir -p "$released"
  git archive "$latest_release" clients/java | tar --extract --directory="$released"
  server/packages/rename --tree "$released"
  "$released/clients/java/package" "$released/jars"
  for jar in "$released"/jars/*.jar; do cp "$jar" "$released/$(basename "${jar%-*}").jar"; done
  touch "$released/complete"
fi

# The linters run inside the compiler, which skips classes that are up to date.
cd clients/java
rm -rf ./*/target
../conformance/cluster.py run "$server" \
  mvn --batch-mode --no-transfer-progress -Plint -Dreleased="$released" verify "${@:2}"

spring/tests/shutdown/table.py "$TENURE_BIN" "${table[@]}"
