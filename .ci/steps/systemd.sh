#!/usr/bin/env bash
# Checks under real systemd that the unit of docs/guides/running-commands.md leads again after an outage of
# two minutes, also with the default RestartSec and start limit. Needs root.
#
#   systemd.sh [FOLDER]    with the binaries in this folder, by default the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

programs="${1:-$binaries}"
require_binary "$programs/tenured"
source server/packages/checks/bundle-lib.sh

endpoint=http://10.0.0.1:2379
# Host 1 runs the member. Each of these has the only candidate of an election.
declare -A elections=([2]=web [3]=defaults)

# Prints the guide's unit, with the member's address.
guide_unit() {
  awk '/^```ini/ { found = 1; next } found && /^```/ { exit } found' docs/guides/running-commands.md
  echo "Environment=TENURE_ENDPOINTS=$endpoint"
}

start_member() {
  on 1 systemd-run --quiet --collect --unit=member /mnt/tenured --data-dir /srv/data \
    --listen-client-urls "$endpoint" --advertise-client-urls "$endpoint"
}

# Starts the unit on standard input on a host. The web server of rclone stands in for gunicorn.
start_candidate() {
  cat > "$home/$1/root/etc/systemd/system/web.service"
  printf '#!/bin/sh\nexec rclone serve http /srv --addr :8000\n' > "$home/shared/gunicorn"
  on "$1" install /mnt/tenure /mnt/gunicorn /usr/local/bin
  on "$1" systemctl start web
}

is_serving() {
  on "$1" curl --silent --fail --max-time 5 --output /dev/null http://localhost:8000/
}

is_leading() {
  local response
  response="$(on "$1" curl --silent --max-time 5 --json "{\"name\": \"${elections[$1]}\"}" "$endpoint/v1/elections/leader")"
  # A vacant election has no guard.
  [[ $response == *'"guard"'* ]] && is_serving "$1"
}

await_leader() {
  for _ in $(seq 60); do
    if is_leading "$1"; then
      say "${elections[$1]} has a leader, with $(on "$1" systemctl show web --property NRestarts)"
      return
    fi
    sleep 1
  done

  on "$1" journalctl --unit web --lines 20 --no-pager >&2
  die "the election ${elections[$1]} has no working leader"
}

trap 'hosts destroy' EXIT
hosts up 1 2 3
cp "$programs/tenured" "$programs/tenure" "$home/shared"

start_member
guide_unit | start_candidate 2
guide_unit | sed -E '/^(RestartSec|StartLimit)/d; s/elect web/elect defaults/' | start_candidate 3
for host in 2 3; do await_leader "$host"; done

say "the member stops for two minutes"
on 1 systemctl stop member
sleep 120
for host in 2 3; do
  if is_serving "$host"; then die "host $host still serves without its term"; fi
done

start_member
for host in 2 3; do await_leader "$host"; done
