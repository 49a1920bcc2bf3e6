#!/usr/bin/env bash
# Checks that the generated Go code matches proto/. Works on a copy, and changes nothing.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

copy="$(mktemp -d)"
trap 'rm -rf "$copy"' EXIT
cp --recursive --parents proto clients/go/generate "$copy"

# go.mod decides the generator's version.
go build -C clients/go -o "$copy/protoc-gen-go" google.golang.org/protobuf/cmd/protoc-gen-go
PATH="$copy:$cache:$PATH" "$copy/clients/go/generate"

# The files name the version of protoc, which is not pinned.
wire=clients/go/internal/wire
if ! diff --recursive --unified --ignore-matching-lines='^//\s*protoc  ' "$wire" "$copy/$wire"; then
  die "$wire does not match proto/; run clients/go/generate"
fi
