#!/usr/bin/env bash
# Takes a lock with each packaged library, by running its example outside the checkout.
#
#   libraries.sh DIST VERSION SERVER
set -euo pipefail
dist="$(realpath "$1")"
version="$2"
server="$(realpath "$3")"
cd "$(dirname "$0")/../../.."
source .ci/lib.sh

clients="$PWD/clients"
tools="$(realpath "$(packaging_tools)")"
home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT
cd "$home"

# Runs a command beside a new cluster. Some examples succeed without the lock, so the output must
# match a pattern: run_example PATTERN COMMAND...
run_example() {
  "$clients/conformance/cluster.py" run "$server" "${@:2}" | tee "$home/output"
  grep -q "$1" "$home/output" || die "'${*:2}' did not print '$1'"
}

check_node() {
  "$clients/node/build" .
  rm -r dist/src
  echo '{"type": "module"}' > package.json
  npm install --silent --offline --no-audit --prefix . "$dist/tenure-client-$version.tgz"

  run_example 'with token [1-9]' node dist/examples/tour.js
}

check_java() {
  cp "$clients/java/client/examples/Tour.java" .

  # shellcheck disable=SC2016 # cluster.py sets the variable
  run_example 'with token [1-9]' sh -c 'java "$@" "$TENURE_ENDPOINTS"' java \
    -classpath "$dist/tenure-client-$version.jar" Tour.java
}

check_python() {
  cp "$clients/python/examples/nightly.py" .
  # Installing pip into the environment would take longer than the check.
  python3 -m venv --without-pip venv
  "$tools/pip" --python venv/bin/python install --quiet --disable-pip-version-check --no-index \
    "$dist/tenure-$version-py3-none-any.whl"

  run_example 'under token [1-9]' venv/bin/python -I nightly.py
}

check_go() {
  local module=example.org/tenure.git/clients/go
  local unpacked="$PWD/modules/$module@v$version"
  export GOWORK=off

  # The user's module cache would keep the first module of this version for good. It serves only the
  # dependencies, which are then not compiled again.
  mkdir proxy example
  tar --extract --directory=proxy --file="$dist/tenure-$version-go-module.tar.gz"
  GOPROXY="file://$PWD/proxy" GONOSUMDB="$module" GOMODCACHE="$PWD/modules" \
    go mod download -modcacherw "$module@v$version"

  cd example
  cp "$unpacked/go.sum" "$clients"/go/examples/lock/*.go .
  go mod init example 2> /dev/null
  go mod edit -require "$module@v$version" -replace "$module=$unpacked"
  go build -mod=mod -o lock .

  run_example 'under token [1-9]' ./lock
}

check_rust() {
  local crate patches=
  for crate in "$dist"/*.crate; do
    tar --extract --file="$crate"
    crate="$(basename "$crate" "-$version.crate")"
    patches+="$crate = { path = \"$crate-$version\" }"$'\n'
  done

  install -D "$clients/rust/examples/readme.rs" src/main.rs
  cp "$clients/../rust-toolchain.toml" .
  cat > Cargo.toml << END
[package]
name = "application"
edition = "2024"
[dependencies]
tenure-client = "$version"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
[profile.dev]
debug = false
[patch.crates-io]
$patches
END
  cargo build --quiet --target-dir "$cache/packaged-crates"

  run_example 'under token [1-9]' "$cache/packaged-crates/debug/application"
}

for language in node java python go rust; do
  echo "libraries.sh: $language"
  mkdir "$language"
  (
    cd "$language"
    "check_$language"
  )
done
