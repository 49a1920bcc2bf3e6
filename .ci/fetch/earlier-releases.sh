#!/usr/bin/env bash
# Prints a folder with the binaries of each given release. The first run builds them from the
# repository's history into the cache, which takes a few minutes.
#
#   earlier-releases.sh [--release] COMMIT...
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

profile=dev output=debug prefix="$cache/tenure"
if [ "$1" = --release ]; then
  profile=release output=release prefix="$cache/tenure-optimised"
  shift
fi

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

# Several steps may ask for a release at once.
mkdir -p "$cache"
exec 9> "$cache/.releases.lock"
flock 9

# With this checkout's settings for the dependencies, which are then not compiled again.
sed --quiet '/^\[profile\.dev\]/,/^\[profile\.release\]/p' Cargo.toml | sed '$d' > "$work/profile.toml"

# Builds the server and the command line of a commit into $prefix-COMMIT, unless they exist.
build_release() {
  local commit="$1"
  if [ -d "$prefix-$commit" ]; then return; fi
  require_commit "$commit"

  # The releases share their compiled dependencies, also with this checkout. Cargo tells their own
  # crates apart only by the time of modification, hence --touch.
  if [ "$profile" = dev ]; then seed_target "$work/target"; fi
  mkdir "$work/$commit"
  git archive "$commit" | tar --extract --touch --directory="$work/$commit"
  cargo build --locked --manifest-path "$work/$commit/Cargo.toml" --target-dir "$work/target" \
    --config "$work/profile.toml" --config 'profile.dev.package."*".opt-level=0' \
    --config 'profile.dev.package.tenure-recipes.opt-level=0' \
    --profile "$profile" --workspace --bin tenured --bin tenure

  # A folder that an interrupted run has half filled must not count as complete.
  install -D --target-directory="$prefix-$commit.new" "$work/target/$output/tenured" "$work/target/$output/tenure"
  mv "$prefix-$commit.new" "$prefix-$commit"
}

for commit in "$@"; do
  build_release "$commit"
  echo "$prefix-$commit"
done
