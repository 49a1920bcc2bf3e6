#!/usr/bin/env bash
# Links the binaries of an ordinary build statically, like those for users, and prints their folder.
#
#   link-static.sh debug     reuses the libraries that `cargo test --workspace` has compiled
#   link-static.sh release   reuses those of `cargo build --release --bin tenured --bin tenure`
#
# Only the two binary crates get the flag, because RUSTFLAGS would compile all dependencies again.
# For that, cargo calls this script as a wrapper of the compiler. The two crates are compiled, not
# only linked, so their `main` sees the flag and calls proto/shared/nss.
set -euo pipefail

if [ -n "${TENURE_RUSTC_WRAPPER+set}" ]; then
  if [[ " $* " =~ \ --crate-name\ tenured?\ .*--crate-type\ bin\  ]]; then
    set -- "$@" -C target-feature=+crt-static
  fi
  exec ${TENURE_RUSTC_WRAPPER:+"$TENURE_RUSTC_WRAPPER"} "$@"
fi

cd "$(dirname "$0")/../.."
source .ci/lib.sh

profile="$*"
case "$profile" in
  # With the whole workspace, the dependencies have the same features as in `cargo test`.
  debug) flags=(--workspace) ;;
  release) flags=(--release) ;;
  *) die "expected debug or release, got '$profile'" ;;
esac
target="${CARGO_TARGET_DIR:-target}"
folder="$target/static-$profile"

# Cargo does not notice the wrapper, so mark the binaries as outdated before and after this build.
mains=(server/src/main.rs clients/cli/src/main.rs)
touch "${mains[@]}"
trap 'touch "${mains[@]}"' EXIT

# A wrapper that is already set, such as sccache, stays in use.
export TENURE_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}"
RUSTC_WRAPPER="$PWD/server/packages/link-static.sh" cargo build --locked "${flags[@]}" --bin tenured --bin tenure >&2

for binary in "$target/$profile"/{tenured,tenure}; do
  headers="$(readelf --program-headers "$binary")"
  if [[ $headers == *INTERP* ]]; then die "$binary is still linked dynamically"; fi
  install -D --target-directory="$folder" "$binary"
done
echo "$folder"
