#!/usr/bin/env bash
# Installs the given Debian packages. Needs root or sudo only if one of them is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

missing=()
for package in "$@"; do
  status="$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2> /dev/null || true)"
  if [ "$status" != installed ]; then missing+=("$package"); fi
done
if [ "${#missing[@]}" = 0 ]; then exit 0; fi

apt=("${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=600)
"${apt[@]}" update
"${apt[@]}" install --yes --no-install-recommends "${missing[@]}" > /dev/null
