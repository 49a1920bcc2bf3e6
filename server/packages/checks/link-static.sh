#!/usr/bin/env bash
# Links the debug binaries statically, like those for users, and prints their folder. Only the two
# binary crates get the flag, because RUSTFLAGS would compile all dependencies again. For that, cargo
# calls this script as a wrapper of the compiler.
set -euo pipefail

if [ $# -gt 0 ]; then
  if [[ " $* " =~ \ --crate-name\ tenured?\ .*--crate-type\ bin\  ]]; then
    set -- "$@" -C target-feature=+crt-static
  fi
  exec ${TENURE_RUSTC_WRAPPER:+"$TENURE_RUSTC_WRAPPER"} "$@"
fi

cd "$(dirname "$0")/../../.."
target="${CARGO_TARGET_DIR:-target}"

# Cargo does not notice the wrapper, so mark the binaries as outdated before and after this build.
mains=(server/src/main.rs clients/cli/src/main.rs)
touch "${mains[@]}"
trap 'touch "${mains[@]}"' EXIT

# A wrapper that is already set, such as sccache, stays in use.
export TENURE_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}"
# With a test among the targets, the dependencies have the same features as in `cargo test`.
RUSTC_WRAPPER="$PWD/server/packages/checks/link-static.sh" cargo build --locked --workspace --bin tenured --bin tenure --test tidy >&2
install -D --target-directory="$target/static" "$target/debug/tenured" "$target/debug/tenure"
echo "$target/static"
