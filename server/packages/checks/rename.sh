#!/usr/bin/env bash
# Renames a copy of the checkout, builds the Go and Java examples there, and renames it back.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT
server/packages/stage.py "$home/original"
cp --recursive "$home/original" "$home/copy"

# The names must not occur in this script, or the way back would change it.
owner="some-owner$RANDOM"
server/packages/rename --tree "$home/copy" --repository "git.invalid/$owner/tenure" --group "invalid.$owner.tenure" \
  --contact "$owner@mail.invalid" --image "images.invalid/$owner/tenure"
former="$(sed -n 's|^module \([^/]*/[^/.]*\).*|\1|p' clients/go/go.mod)"
group="$(sed -n 's|^  <groupId>\(.*\)</groupId>|\1|p' clients/java/pom.xml)"
if grep --recursive --files-with-matches -F -e "$former" -e "$group" -e "${group//./\/}" "$home/copy"; then
  die "these files still have a former name"
fi

# Builds write into the tree, so they get a copy of their own.
cp --recursive "$home/copy" "$home/built"
(
  cd "$home/built"
  go build -C clients/go ./...
  clients/java/package jars
  javac -d classes -classpath 'jars/*' clients/java/client/examples/*.java
)

server/packages/rename --tree "$home/copy"
diff --recursive "$home/original" "$home/copy" || die "renaming back has not restored the tree"
