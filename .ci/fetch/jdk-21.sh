#!/usr/bin/env bash
# Installs the first JDK with virtual threads from conda-forge into the cache, and prints its folder.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

folder="$cache/jdk-21"

if [ ! -e "$folder/complete" ]; then
  command -v micromamba > /dev/null || die "installing JDK 21 needs micromamba in the PATH"
  rm -rf "$folder"
  micromamba create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge openjdk=21 >&2
  touch "$folder/complete"
fi
echo "$folder/lib/jvm"
