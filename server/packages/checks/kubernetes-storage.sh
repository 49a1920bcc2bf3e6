#!/usr/bin/env bash
# Fetches Kubernetes' API server, and runs kubernetes-storage.py with it.
#
#   kubernetes-storage.sh            builds the server as the README does, and tests it
#   kubernetes-storage.sh TENURED    tests this server
#   kubernetes-storage.sh dist       tests the server that `just release` has packed
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

[ $# -le 1 ] || die "expected no argument, TENURED or dist, got '$*'"
api_server="$(.ci/fetch/conda-forge.sh kubernetes-server 1.34.3)/kube-apiserver"
home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT

server="${1:-}"
if [ -z "$server" ]; then
  cargo build --locked --release --bin tenured --bin tenure
  server="${CARGO_TARGET_DIR:-target}/release/tenured"
elif [ "$server" = dist ]; then
  tar --extract --directory="$home" --file dist/tenure-*-linux-amd64.tar.gz tenured
  server="$home/tenured"
fi

server/packages/checks/kubernetes-storage.py "$api_server" "$server"
