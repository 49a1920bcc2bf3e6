#!/usr/bin/env bash
# Builds the etcd release that the table of certificates is checked against, from its Go module,
# into the cache of peers.sh. Needs Go. The first run takes a few minutes; later ones do nothing.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

version=3.7.4
target="$cache/etcd-$version"
if [ -x "$target/etcd" ]; then exit 0; fi

mkdir -p "$target"
build="$(mktemp -d "$target/build.XXXXXX")"
trap 'rm -rf "$build"' EXIT
cd "$build"

# `go install` refuses the module, because its go.mod has replace directives.
go mod init etcd-build
go get "go.etcd.io/etcd/server/v3@v$version"
go build -o etcd go.etcd.io/etcd/server/v3
mv etcd "$target/etcd"
