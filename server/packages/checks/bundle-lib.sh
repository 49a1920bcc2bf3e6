# shellcheck shell=bash
# Definitions for the checks that follow docs/operations/production.md on the hosts of hosts.sh.

home="$(mktemp -d)"
# The administrator's machine, which also stores the backups.
admin=9
bundle="$home/$admin/root/root/tenure-secure"

say() { echo "${0##*/}: $*"; }
hosts() { server/packages/checks/hosts.sh "$home" "$@"; }
on() { hosts run "$@"; }
tenure() { on "$admin" sh -c '. tenure-secure/admin.env && exec tenure "$@"' - "$@" < /dev/null; }

# Boots hosts, and installs a package on them: boot PACKAGE HOST...
boot() {
  hosts up "${@:2}"
  cp "$1" "$home/shared/tenure.deb"
  for number in "${@:2}"; do on "$number" dpkg --install /mnt/tenure.deb > /dev/null; done
}

# Copies a member's folder to a host, and runs its script: deploy HOST MEMBER [--init].
deploy() {
  cp -R "$bundle/$2" "$home/$1/root/root"
  on "$1" "$2/install" "${@:3}"
}

# Requires that a command fails with this text: refused TEXT COMMAND...
refused() {
  if "${@:2}" > "$home/output" 2>&1 || ! grep -qF "$1" "$home/output"; then
    die "expected '${*:2}' to fail with '$1', got: $(< "$home/output")"
  fi
}

# Waits until the cluster has no findings, and checks its key and its number of voters.
check_cluster() {
  local doctor=(tenure doctor --max-fsync 10s --min-disk-space 0)
  for _ in $(seq 30); do if "${doctor[@]}" > /dev/null; then break; else sleep 1; fi; done
  "${doctor[@]}"
  [ "$(tenure get colour)" = blue ] || die "the key is lost"
  [ "$(tenure member ls | grep -c voter)" = "$1" ] || die "the cluster does not have $1 voters"
}

# Serves the remote `store`, which /mnt/rclone.conf defines, from the administrator's /srv.
start_store() {
  on "$admin" systemd-run --quiet rclone serve webdav /srv --addr :8080
  printf '[store]\ntype = webdav\nurl = http://10.0.0.%s:8080\n' "$admin" > "$home/shared/rclone.conf"
}
