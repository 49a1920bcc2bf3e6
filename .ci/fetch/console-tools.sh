#!/usr/bin/env bash
# Installs the linters and the browser driver of the web console into the cache, and prints their folder.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

folder="$cache/console-2"
if [ ! -e "$folder/complete" ]; then
  rm -rf "$folder"
  mkdir -p "$folder"
  npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$folder" \
    playwright-core@1.66.1 axe-core@4.14.2 typescript@7.1.2 eslint@10.17.0 @eslint/js@10.0.1 >&2
  touch "$folder/complete"
fi
echo "$folder"
