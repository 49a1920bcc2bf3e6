#!/usr/bin/env bash
# Counts the instructions that one member executes per lock, in user mode. Needs the Debian
# packages valgrind, libfaketime and curl.
#
#   bench/instructions.sh TENURED COMMAND...
#
# The command takes and releases locks at 127.0.0.1:25450. With PROFILE=FILE, the counts by function are kept for `callgrind_annotate FILE`.
set -euo pipefail

url=http://127.0.0.1:25450
work=$(mktemp -d)
trap 'kill -KILL $(jobs -p); wait 2> /dev/null; rm -rf "$work"' EXIT

# The member's clock is slowed as much as valgrind slows its code, so that time slices, batches and
# periodic tasks keep their usual share. Reading that clock is not counted.
LD_PRELOAD="/usr/\$LIB/faketime/libfaketimeMT.so.1" FAKETIME="+0 x0.02" \
  valgrind --quiet --tool=callgrind --toggle-collect=clock_gettime --collect-atstart=yes \
  --callgrind-out-file="$work/counts" "$1" --data-dir "$work/member" \
  --listen-client-urls "$url" --advertise-client-urls "$url" --listen-peer-urls http://127.0.0.1:25451 \
  --log-level error &
member=$!
shift
curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors "$url/readyz" > /dev/null

releases() {
  curl --silent --fail "$url/metrics" | awk '/^grpc_server_handled_total.*"Release",grpc_code="OK"/ { print $2 }'
}

before=$(releases)
callgrind_control --zero "$member" > /dev/null 2>&1
"$@" > /dev/null
callgrind_control --dump "$member" > /dev/null 2>&1
locks=$(($(releases) - before))

awk -v locks="$locks" '/^summary:/ { printf "%d instructions per lock, over %d locks\n", $2 / locks, locks }' "$work/counts.1"
[ -z "${PROFILE:-}" ] || cp "$work/counts.1" "$PROFILE"
