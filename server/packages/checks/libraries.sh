#!/usr/bin/env bash
# Runs the examples for Node and Java with only the packaged libraries: libraries.sh DIST VERSION SERVER
set -euo pipefail
library="$(realpath "$1")/tenure-client-$2"
server="$(realpath "$3")"
cd "$(dirname "$0")/../../.."

home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT

clients/node/build "$home"
rm -r "$home/dist/src"
echo '{"type": "module"}' > "$home/package.json"
npm install --silent --offline --no-audit --prefix "$home" "$library.tgz"
clients/conformance/cluster.py run "$server" node "$home/dist/examples/tour.js"

# shellcheck disable=SC2016 # cluster.py sets the variable
clients/conformance/cluster.py run "$server" sh -c 'java "$@" "$TENURE_ENDPOINTS"' java \
  -classpath "$library.jar" clients/java/client/examples/Tour.java
