#!/usr/bin/env bash
# Installs grpcurl from conda-forge into the cache, and prints the folder to add to the PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

version=1.9.3
folder="$cache/grpcurl-$version"

if [ ! -e "$folder/complete" ]; then
  command -v micromamba > /dev/null || die "installing grpcurl $version needs micromamba in the PATH"
  rm -rf "$folder"
  micromamba create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge \
    "grpcurl=$version" >&2
  touch "$folder/complete"
fi
echo "$folder/bin"
