#!/usr/bin/env bash
# Collects the files that the Dockerfile copies into the image.
#
#   image-files.sh BINARIES FOLDER
set -euo pipefail
binaries="$1"
folder="$2"
top="$(dirname "$0")/../.."
root="$folder/root"
umask 022

install -D --mode=0755 --target-directory="$root/usr/local/bin" "$binaries/tenured" "$binaries/tenure"
install -D --mode=0644 --target-directory="$root/usr/share/doc/tenure" "$top/LICENSE" "$top/server/packages/NOTICES.txt"

# Only the distribution's CAs: this machine's own bundle may also have private ones.
mkdir -p "$root/etc/ssl/certs" "$root/var/lib"
awk 1 /usr/share/ca-certificates/mozilla/*.crt > "$root/etc/ssl/certs/ca-certificates.crt"
install -D --mode=0644 --target-directory="$root/usr/share/doc/ca-certificates" /usr/share/doc/ca-certificates/copyright

# Docker needs these for a user that is given by name.
printf '%s\n' root:x:0:0::/:/sbin/nologin tenure:x:65532:65532::/:/sbin/nologin > "$root/etc/passwd"
printf '%s\n' root:x:0: tenure:x:65532: > "$root/etc/group"

# A new volume inherits the mode of its mount point, so these also work with `docker run --user`.
install --directory --mode=1777 "$root/tmp" "$folder/state/tenure" "$folder/top/backups"
