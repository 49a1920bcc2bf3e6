#!/usr/bin/env bash
# Installs the packages as users do: in a fresh Debian, an upgrade from the former version with its
# data, purge; name lookups with the libraries of another distribution; the image unpacked and run;
# the chart rendered and checked; the libraries with their
# examples and their test servers; the licences; and publishing to stand-ins for the registries.
#
#   packages.sh          packs debug binaries, which it links statically like those for users
#   packages.sh FOLDER   packs the static binaries in that folder
#   packages.sh dist     tests the packages that `just release` has made
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

version="$(workspace_version)"
port=23890

say() { echo "packages.sh: $*"; }

.ci/fetch/install.sh buildah debootstrap gnupg jq rpm systemd umoci
if [ "${1:-}" != dist ]; then
  programs="${1:-$(server/packages/link-static.sh debug)}"
  server/packages/release "$programs" > /dev/null
fi
[ -f "dist/tenure_${version}_amd64.deb" ] || die "dist/ has no packages of $version; run 'just release' first"

home="$(mktemp -d)"
pid=
finish() {
  if [ -n "$pid" ]; then "${as_root[@]}" kill "$pid" 2> /dev/null || true; wait "$pid" 2> /dev/null || true; fi
  if mountpoint -q "$home/debian/proc"; then "${as_root[@]}" umount "$home/debian/proc"; fi
  "${as_root[@]}" rm -rf --one-file-system "$home"
}
trap finish EXIT

if [ ! -f "$cache/debian.tar" ]; then
  say "fetching a Debian"
  "${as_root[@]}" debootstrap --variant=minbase bookworm "$home/new" > /dev/null
  "${as_root[@]}" tar --create --one-file-system --directory="$home/new" --file="$cache/debian.tar" .
fi
root="$home/debian"
mkdir "$root"
"${as_root[@]}" tar --extract --directory="$root" --file="$cache/debian.tar"
"${as_root[@]}" mount --bind /proc "$root/proc"
inside() { "${as_root[@]}" chroot "$root" "$@"; }

# The server on a port of its own, as the unit starts it.
start() {
  "${as_root[@]}" chroot --userspec=tenure:tenure "$root" /usr/bin/tenured --config-file /etc/tenure/tenured.yml > "$home/log" 2>&1 < /dev/null &
  pid=$!
  for _ in $(seq 600); do
    if grep -q 'ready to serve client requests' "$home/log"; then return; fi
    sleep 0.1
  done
  cat "$home/log" >&2
  exit 1
}
stop() {
  "${as_root[@]}" kill "$pid"
  wait "$pid" || true
  pid=
}
tenure() { inside tenure --endpoints "127.0.0.1:$port" "$@"; }

say "the previous release's binaries, with data"
"${as_root[@]}" cp "dist/tenure_${version}_amd64.deb" "$root/new.deb"
mkdir "$home/former"
dpkg-deb --raw-extract "dist/tenure_${version}_amd64.deb" "$home/former"
previous="$(.ci/fetch/earlier-releases.sh "$latest_release")"
cp "$previous/tenured" "$previous/tenure" "$home/former/usr/bin"
git show "$latest_release:server/packages/tenured.yml" > "$home/former/usr/share/tenure/tenured.yml"
# For dpkg, a version with a tilde precedes the same version without it.
sed -i "s/^Version: .*/Version: $version~previous/" "$home/former/DEBIAN/control"
dpkg-deb --root-owner-group -Znone --build "$home/former" "$home/former.deb" > /dev/null
"${as_root[@]}" cp "$home/former.deb" "$root/former.deb"
inside dpkg --install /former.deb > "$home/installed"
grep -q "systemctl enable --now tenured" "$home/installed"
printf 'listen-client-urls: http://127.0.0.1:%s\nadvertise-client-urls: http://127.0.0.1:%s\n' "$port" "$port" |
  "${as_root[@]}" tee -a "$root/etc/tenure/tenured.yml" > /dev/null
printf 'listen-peer-urls: http://127.0.0.1:%s\ninitial-advertise-peer-urls: http://127.0.0.1:%s\ninitial-cluster: default=http://127.0.0.1:%s\n' \
  $((port + 1)) $((port + 1)) $((port + 1)) | "${as_root[@]}" tee -a "$root/etc/tenure/tenured.yml" > /dev/null
start
tenure put colour blue > /dev/null
tenure lock jobs/nightly -- true
stop

say "the upgrade keeps data and settings"
inside dpkg --install /new.deb < /dev/null > /dev/null
start
[ "$(tenure get colour)" = blue ]
tenure lock jobs/nightly -- true
stop
inside sh -c 'test -f /usr/share/man/man1/tenure-lock.1.gz && test -f /usr/share/man/man8/tenured.8.gz && test -f /usr/lib/systemd/system/tenured.service'
inside grep -q '^ExecStart=/usr/bin/tenure ' /usr/lib/systemd/system/tenure-backup.service
inside test -f /usr/lib/systemd/system/tenure-backup.timer
for file in rules.yml alertmanager.yml; do cmp "grafana/$file" "$root/usr/share/tenure/$file"; done
for dashboard in grafana/*.json; do cmp "$dashboard" "$root/usr/share/tenure/dashboards/${dashboard##*/}"; done
inside bash -c 'source /usr/share/bash-completion/completions/tenure && complete -p tenure' > /dev/null

say "removal keeps data, purge does not"
inside dpkg --remove tenure > /dev/null
inside test -d /var/lib/tenure/data
inside dpkg --purge tenure > /dev/null
inside sh -c '! test -e /var/lib/tenure && ! test -e /etc/tenure && ! getent passwd tenure'

say "a new installation gets the default settings"
inside dpkg --install /new.deb > /dev/null
cmp server/packages/tenured.yml "$root/etc/tenure/tenured.yml"

say "the RPM package has the same files"
diff <(rpm --query --queryformat '[%{FILEMODES:perms} %{FILENAMES}\n]' --package "dist/tenure-$version-1.x86_64.rpm" | sed -n 's|^-[^ ]* \(/usr/\)|\1|p' | sort) \
  <(dpkg-deb --fsys-tarfile "dist/tenure_${version}_amd64.deb" | tar --list | sed -n 's|^\.\(/.*[^/]\)$|\1|p' | sort)
[ "$(rpm --query --configfiles --package "dist/tenure-$version-1.x86_64.rpm")" = /etc/tenure/tenured.yml ] ||
  die "the RPM package does not have the settings as a configuration file"

say "name lookups on Debian 13"
"${as_root[@]}" server/packages/checks/name-lookups.sh "dist/tenure_${version}_amd64.deb"

say "the image"
mkdir "$home/image"
tar --extract --directory="$home/image" --file="dist/tenure-$version-image.tar"
"${as_root[@]}" umoci unpack --image "$home/image:$version" "$home/bundle" 2> /dev/null
grep -q '/usr/local/bin/tenured' "$home/bundle/config.json"
"${as_root[@]}" chroot --userspec=65532:65532 "$home/bundle/rootfs" /usr/local/bin/tenured --version | grep "Tenure Version: $version"

say "the chart"
dpkg-deb --extract "dist/tenure_${version}_amd64.deb" "$home/current"
server="$home/current/usr/bin/tenured"
.ci/steps/deploy.sh "$server" "dist/tenure-$version.tgz" > /dev/null

say "the libraries"
server/packages/checks/libraries.sh dist "$version" "$server"
server/packages/checks/test-servers.py dist

say "the licences, and publishing"
server/packages/checks/licences.py dist
server/packages/publish --dry-run
server/packages/checks/publishing.sh
server/packages/checks/rename.sh
