#!/usr/bin/env bash
# Installs a package from conda-forge into the cache, and prints the folder with its programs.
#
#   conda-forge.sh PACKAGE VERSION
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

package=$1 version=$2
folder="$cache/$package-$version"

if [ ! -e "$folder/complete" ]; then
  command -v micromamba > /dev/null || die "installing $package $version needs micromamba in the PATH"
  rm -rf "$folder"
  micromamba create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge \
    "$package=$version" >&2
  touch "$folder/complete"
fi
echo "$folder/bin"
