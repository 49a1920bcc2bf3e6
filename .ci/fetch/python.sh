#!/usr/bin/env bash
# Installs a version of Python from conda-forge into the cache, with packages from PyPI. Prints the
# path of the interpreter.
#
#   python.sh VERSION REQUIREMENT...
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

[ $# -ge 2 ] || die "expected VERSION REQUIREMENT..."
folder="$cache/python-$1-$(cksum <<< "${*:2}" | cut -d ' ' -f 1)"

if [ ! -e "$folder/complete" ]; then
  command -v micromamba > /dev/null || die "installing Python $1 needs micromamba in the PATH"
  rm -rf "$folder"
  micromamba create --yes --quiet --no-pyc --prefix "$folder" --override-channels --channel conda-forge \
    "python=$1" pip >&2
  "$folder/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile \
    --root-user-action=ignore "${@:2}" >&2
  touch "$folder/complete"
fi
echo "$folder/bin/python"
