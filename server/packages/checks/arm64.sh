#!/usr/bin/env bash
# Tests the arm64 packages in dist/ under qemu, in a cluster with amd64 members: snapshots in both
# directions, equal hashes, and backups that are restored on the other architecture. This is a release
# step. Emulation shows neither speed nor faults of memory ordering, and has pages of 4 KiB.
set -euo pipefail
cd "$(dirname "$0")/../../.."

version="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)"
base="${PORT:-23900}"
home="$(mktemp -d)"
declare -A pids=()
finish() {
  if [ "${#pids[@]}" -gt 0 ]; then kill "${pids[@]}" 2> /dev/null || true; fi
  wait
  rm -rf "$home"
}
trap finish EXIT

say() { echo "arm64.sh: $*"; }
fail() {
  tail -n 10 "$home"/*.log >&2 || true
  say "$*" >&2
  exit 1
}

# Repeats a command until it succeeds: retry DESCRIPTION COMMAND...
retry() {
  local deadline=$((SECONDS + 180))
  until "${@:2}" > "$home/retry.log" 2>&1; do
    if [ "$SECONDS" -gt "$deadline" ]; then fail "timed out: $1"; fi
    sleep 0.5
  done
}

# Members have numbers, from which their names and ports follow.
client_url() { echo "http://127.0.0.1:$((base + 2 * $1))"; }
peer_url() { echo "http://127.0.0.1:$((base + 2 * $1 + 1))"; }
members() { for number in "$@"; do echo "m$number=$(peer_url "$number")"; done | paste -s -d ,; }

# Runs the command line against a member: tenure ARCH NUMBER ARGUMENT...
tenure() { TENURE_ENDPOINTS="$(client_url "$2")" "$home/$1/run" tenure "${@:3}"; }

# Posts JSON to a member and prints a field of the response: field NUMBER PATH BODY FILTER.
field() { curl --silent --fail --noproxy '*' --max-time 30 --data "$3" "$(client_url "$1")/v3/$2" | jq --exit-status --raw-output "$4"; }

# Starts a member and waits until it serves: start ARCH NUMBER FLAG... Its log is kept so short that
# a member that joins needs a snapshot.
start() {
  # The log of an earlier start must not count as readiness.
  rm -f "$home/m$2.log"
  "$home/$1/run" tenured --name "m$2" --data-dir "$home/m$2" \
    --listen-client-urls "$(client_url "$2")" --advertise-client-urls "$(client_url "$2")" \
    --listen-peer-urls "$(peer_url "$2")" --initial-advertise-peer-urls "$(peer_url "$2")" \
    --heartbeat-interval 500 --election-timeout 5000 --snapshot-count 100 --snapshot-catchup-entries 1 \
    "${@:3}" > "$home/m$2.log" 2>&1 &
  pids[$2]=$!
  retry "m$2 serves clients" grep 'ready to serve client requests' "$home/m$2.log"
}

# Adds a member to the members with lower numbers: join ARCH NUMBER.
join() {
  retry "m$2 is added" tenure amd64 1 member add "m$2" --peer-urls "$(peer_url "$2")"
  # shellcheck disable=SC2046 # a list of numbers
  start "$1" "$2" --initial-cluster "$(members $(seq "$2"))" --initial-cluster-state existing
  grep -q 'receiving a snapshot' "$home/m$2.log" || fail "m$2 joined without a snapshot"
}

# Fills the log, writes values of up to 60 kB, and deletes one: write ARCH NUMBER PREFIX.
write() {
  local key
  # The log is purged in batches of 1,024 entries. curl expands the range, and does not send it.
  curl --silent --fail --fail-early --noproxy '*' --parallel --parallel-immediate --parallel-max 32 --data '{"key":"eA=="}' \
    "$(client_url "$2")/v3/kv/put#[1-1100]" > /dev/null 2>&1 || fail "m$2 refused a write"

  for key in $(seq 12); do
    retry "$3/$key is written" tenure "$1" "$2" put "$3/$key" "$(head -c $((key ** 3 * 26)) /dev/urandom | base64 -w 0)"
  done
  retry "$3/1 is deleted" tenure "$1" "$2" del "$3/1"
}

# Prints a checksum of the keys below `data/`, with their values, revisions and leases.
keys() { field "$1" kv/range "{\"key\":\"$(printf data/ | base64)\",\"range_end\":\"$(printf data0 | base64)\"}" .kvs | sha256sum; }

if [ -f "dist/tenure-$version-linux-amd64.tar.gz" ] && ! compgen -G 'dist/*arm64*' > /dev/null; then
  say "SKIPPED: dist/ has no packages for arm64; 'just release' makes them if Rust has their target, but not with --quick"
  exit
fi

.ci/fetch/install.sh qemu-user curl jq rpm umoci

say "all packages for arm64 are labelled so, and contain the same server"
mkdir "$home/amd64" "$home/arm64" "$home/image"
for arch in amd64 arm64; do
  tar --extract --directory="$home/$arch" --file="dist/tenure-$version-linux-$arch.tar.gz"
  emulator=
  if [ "$arch" = arm64 ]; then emulator=qemu-aarch64; fi
  printf '#!/bin/sh\nexec %s "%s/$@"\n' "$emulator" "$home/$arch" > "$home/$arch/run"
  chmod +x "$home/$arch/run"
done
[ "$(dpkg-deb --field "dist/tenure_${version}_arm64.deb" Architecture)" = arm64 ]
[ "$(rpm --query --queryformat '%{ARCH}' --package "dist/tenure-$version-1.aarch64.rpm")" = aarch64 ]
dpkg-deb --extract "dist/tenure_${version}_arm64.deb" "$home/deb"
cmp "$home/deb/usr/bin/tenured" "$home/arm64/tenured"
tar --extract --directory="$home/image" --file="dist/tenure-$version-image-arm64.tar"
umoci unpack --rootless --image "$home/image:$version" "$home/bundle" 2> /dev/null
grep -rq '"architecture":"arm64"' "$home/image/blobs"
cmp "$home/bundle/rootfs/usr/local/bin/tenured" "$home/arm64/tenured"

say "an arm64 member receives a snapshot from amd64"
start amd64 1 --initial-cluster "$(members 1)"
write amd64 1 data/first
lease="$(field 1 lease/grant '{"TTL":3600}' .ID)"
field 1 kv/put "{\"key\":\"$(printf data/leased | base64)\",\"lease\":\"$lease\"}" .header > /dev/null
join arm64 2

say "it leads, and sends a snapshot to amd64"
arm_id="$(field 2 maintenance/status '{}' .header.member_id)"
retry "m2 leads" tenure amd64 1 move-leader "$(printf %x "$arm_id")"
write arm64 2 data/second
join amd64 3
[ "$(field 3 maintenance/status '{}' .leader)" = "$arm_id" ] || fail "m2 is no longer the leader"

say "it recovers from a crash, and all members have the same hash"
kill -KILL "${pids[2]}"
wait "${pids[2]}" 2> /dev/null || true
start arm64 2
write amd64 3 data/third
expected="$(keys 1)"
revision="$(field 1 maintenance/status '{}' .header.revision)"
hash="$(field 1 maintenance/hashkv "{\"revision\":$revision}" .hash)"
for number in 2 3; do
  [ "$(keys "$number")" = "$expected" ] || fail "m$number has other keys than m1"
  [ "$(field "$number" maintenance/hashkv "{\"revision\":$revision}" .hash)" = "$hash" ] || fail "m$number has another hash than m1"
done

# Restores a member's backup as a new cluster: restore FROM_ARCH FROM_NUMBER TO_ARCH TO_NUMBER.
restore() {
  say "a backup from $1 is restored on $3"
  tenure "$1" "$2" snapshot save "$home/$1.db" > /dev/null
  "$home/$3/run" tenure snapshot restore "$home/$1.db" --data-dir "$home/m$4" --name "m$4" \
    --initial-cluster "$(members "$4")" --initial-advertise-peer-urls "$(peer_url "$4")" > /dev/null
  start "$3" "$4" --recovery-wait 0s
  [ "$(keys "$4")" = "$expected" ] || fail "the restored m$4 has other keys than m1"
}
restore arm64 2 amd64 4
restore amd64 1 arm64 5
say "passed"
