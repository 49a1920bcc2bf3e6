#!/usr/bin/env bash
# Publishes dist/ to stand-ins for the registries, from a tagged copy of the checkout, and interrupts
# that. publishing.py has the cases. Needs npm 11.5.1 or later.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

version="$(workspace_version)"
checks="$PWD/server/packages/checks"
[ -f "dist/tenure-$version-maven.tar.gz" ] || die "dist/ has no full release of $version; run 'just release' first"

.ci/fetch/install.sh buildah curl gh gnupg iproute2 jq openssl
packaging_tools > /dev/null
publishing_tools > /dev/null

home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT

# The copy keeps the names that the packages contain, so that Cargo packs the same crates again.
server/packages/stage.py "$home/checkout"
cp --recursive dist "$home/checkout"
cd "$home/checkout"
server/packages/rename --image ghcr.io/stand-in/tenure
# A release of debug binaries has no packages for arm64.
touch "dist/tenure-$version-linux-arm64.tar.gz"

git init --quiet
git add --all
git -c user.name=Owner -c user.email=owner@mail.invalid -c commit.gpgSign=false commit --quiet --message Release
git tag --no-sign "v$version"
git remote add origin "$home/origin"

# No request can leave this network, and no process outlives the test.
TENURE_PEERS="$cache" unshare --map-root-user --net --pid --mount-proc --fork --kill-child \
  bash -c 'ip link set lo up && "$@"' isolated "$checks/publishing.py" "$home" "$version"
