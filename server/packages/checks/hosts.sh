#!/usr/bin/env bash
# Runs Debian hosts with systemd and rclone in containers, on a network without a route to anything
# else. Host N has the address 10.0.0.N, its files in DIR/N/root, and DIR/shared as /mnt. Needs root.
#
#   hosts.sh DIR up N...           boots hosts, with the files that they had before
#   hosts.sh DIR run N COMMAND...  runs a command as root, in /root
#   hosts.sh DIR net N COMMAND...  runs a command of this machine in the host's network
#   hosts.sh DIR down N...         kills all their processes; remove DIR/N afterwards to lose the disk
#   hosts.sh DIR destroy           removes all hosts, their network and DIR
set -euo pipefail
home="$(realpath --canonicalize-missing "$1")"
action="$2"
shift 2
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

image="$cache/debian-with-systemd"
network="tenure-$(cksum <<< "$home" | cut -d ' ' -f 1)"
# The hierarchies in which systemd tracks processes.
mapfile -t hierarchies < <(awk '$3 == "cgroup2" || $4 ~ /name=systemd/ { print $2 }' /proc/mounts)

prepare() {
  .ci/fetch/install.sh debootstrap iproute2 procps systemd-container
  if [ ! -d "$image" ]; then
    rm -rf --one-file-system "$image.new"
    debootstrap --variant=minbase --include=systemd-sysv,dbus,rclone,curl,sudo bookworm "$image.new" > /dev/null
    : > "$image.new/etc/machine-id"
    : > "$image.new/etc/resolv.conf"
    rm -f "$image.new/etc/hostname" "$image.new"/etc/systemd/system/timers.target.wants/*
    mv "$image.new" "$image"
  fi

  mkdir -p "$home/shared"
  [ ! -e "/run/netns/$network" ] || return 0
  ip netns add "$network"
  ip -n "$network" link add name switch up type bridge
}

up() {
  local host="$home/$1" name="$network-$1"
  ip netns add "$name"
  ip -n "$name" link set lo up
  ip -n "$network" link add name "host$1" up master switch type veth peer name eth0 netns "$name"
  ip -n "$name" address add "10.0.0.$1/24" dev eth0
  ip -n "$name" link set eth0 address "$(printf 02:00:00:00:00:%02x "$1")" up

  mkdir -p "$host"/{root,changes,work}
  mount -t overlay overlay -o "lowerdir=$image,upperdir=$host/changes,workdir=$host/work" "$host/root"
  [ -f "$host/changes/etc/hosts" ] || echo "127.0.0.1 localhost host$1" > "$host/root/etc/hosts"
  (
    for hierarchy in "${hierarchies[@]}"; do
      mkdir -p "$hierarchy/$name"
      echo "$BASHPID" > "$hierarchy/$name/cgroup.procs"
    done
    exec systemd-nspawn --boot --directory="$host/root" --machine="$name" --hostname="host$1" --keep-unit \
      --register=no --link-journal=no --resolv-conf=off --bind="$home/shared:/mnt" \
      --network-namespace-path="/run/netns/$name"
  ) > "$host/log" 2>&1 < /dev/null &
  echo $! > "$host/pid"

  for _ in $(seq 240); do
    if run "$1" systemctl is-active --quiet multi-user.target 2> /dev/null; then return; fi
    [ -d "/proc/$!" ] || break
    sleep 0.5
  done
  die "host $1 has not booted: $(tail "$host/log")"
}

init_process() {
  pgrep --parent "$(< "$home/$1/pid")" --exact systemd
}

run() {
  local init
  init="$(init_process "$1")" || { echo "host $1 is down" >&2; return 1; }
  nsenter --target "$init" --all env -i --chdir=/root HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"
}

down() {
  local name="$network-$1" init
  [ -f "$home/$1/pid" ] || return 0

  # The link goes first, so that the other hosts see silence, as after a power cut.
  ip -n "$network" link delete "host$1"
  if init="$(init_process "$1")"; then
    kill -KILL "$init"
    tail --pid="$(< "$home/$1/pid")" --sleep-interval=0.1 --follow /dev/null
  fi

  rm "$home/$1/pid"
  umount "$home/$1/root"
  ip netns delete "$name"
  find "${hierarchies[@]/%//$name}" -depth -type d -delete
}

case $action in
  up)
    prepare
    for number in "$@"; do up "$number"; done
    ;;
  run) run "$@" ;;
  net) exec nsenter --net="/run/netns/$network-$1" "${@:2}" ;;
  down) for number in "$@"; do down "$number"; done ;;
  destroy)
    [ -e "/run/netns/$network" ] || die "$home has no hosts"
    for host in "$home"/*; do down "${host##*/}"; done
    ip netns delete "$network"
    rm -rf --one-file-system "$home"
    ;;
  *) die "unknown action '$action'; expected up, run, net, down or destroy" ;;
esac
