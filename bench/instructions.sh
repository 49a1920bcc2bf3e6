#!/usr/bin/env bash
# Counts the instructions that one member executes per lock, in user mode. Needs valgrind and curl.
#
#   bench/instructions.sh TENURED COMMAND...
#
# The command takes and releases locks at 127.0.0.1:25450. It runs twice, and only the second run
# counts. With PROFILE=FILE, the counts by function are kept for `callgrind_annotate FILE`.
set -euo pipefail

url=http://127.0.0.1:25450
work=$(mktemp -d)
trap 'kill -KILL $(jobs -p); wait 2> /dev/null; rm -rf "$work"' EXIT

valgrind --quiet --tool=callgrind --callgrind-out-file="$work/counts" "$1" --data-dir "$work/member" \
  --listen-client-urls "$url" --advertise-client-urls "$url" --listen-peer-urls http://127.0.0.1:25451 \
  --log-level error &
member=$!
shift
curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors "$url/readyz" > /dev/null

releases() {
  curl --silent --fail "$url/metrics" | awk '/^grpc_server_handled_total.*"Release",grpc_code="OK"/ { print $2 }'
}

"$@" > /dev/null
before=$(releases)
callgrind_control --zero "$member" > /dev/null 2>&1
"$@" > /dev/null
callgrind_control --dump "$member" > /dev/null 2>&1
locks=$(($(releases) - before))

awk -v locks="$locks" '/^summary:/ { printf "%d instructions per lock, over %d locks\n", $2 / locks, locks }' "$work/counts.1"
[ -z "${PROFILE:-}" ] || cp "$work/counts.1" "$PROFILE"
