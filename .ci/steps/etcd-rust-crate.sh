#!/usr/bin/env bash
# Tests the crate etcd-client against one member.
#
#   etcd-rust-crate.sh [SERVER]    uses this tenured or etcd instead of the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="${1:-$binaries/tenured}"
client_port="${TENURE_CLIENT_PORT:-23790}"
peer_port="${TENURE_PEER_PORT:-23800}"

require_binary "$server"
.ci/peers.sh > /dev/null

export PROTOC="$cache/protoc"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}/clients"
project=server/tests/interop/clients/rust/Cargo.toml
cargo fmt --manifest-path "$project" --check
# Clippy lints while it compiles the tests; `cargo clippy` would compile all dependencies once more.
# The manifest turns warnings into errors.
export RUSTC_WORKSPACE_WRAPPER=clippy-driver
cargo test --locked --manifest-path "$project" --no-run

home="$(mktemp -d)"
pid=
finish() {
  local status=$?
  if [ -n "$pid" ]; then kill "$pid" 2>/dev/null || true; wait "$pid" 2>/dev/null || true; fi
  if [ "$status" != 0 ]; then tail -n 100 "$home/server.log" >&2 || true; fi
  rm -rf "$home"
}
trap finish EXIT

client="http://127.0.0.1:$client_port"
peer="http://127.0.0.1:$peer_port"
"$server" --name default --data-dir "$home/data" \
  --listen-client-urls "$client" --advertise-client-urls "$client" \
  --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" \
  > "$home/server.log" 2>&1 < /dev/null &
pid=$!
for _ in $(seq 600); do
  if grep -q 'ready to serve client requests' "$home/server.log"; then break; fi
  if ! kill -0 "$pid" 2>/dev/null; then die "$server exited instead of serving"; fi
  sleep 0.1
done

ENDPOINT="$client" cargo test --locked --manifest-path "$project"
