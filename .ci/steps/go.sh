#!/usr/bin/env bash
# Checks the client library for Go: format, vet, and tests against three members with faults (the
# given server, built tenured by default). Also lints the Go benchmarks.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="$(realpath "${1:-$binaries/tenured}")"
require_binary "$server"

for module in clients/go bench/go; do
  unformatted="$(gofmt -l "$module")"
  [ -z "$unformatted" ] || die "run gofmt on $unformatted"
  go vet -C "$module" ./...
done

cd clients/go
TENURE_BIN="${server%/*}" ../conformance/cluster.py run "$server" go test -race -timeout 30m ./...
for example in examples/*; do ../conformance/cluster.py run "$server" go run "./$example"; done
