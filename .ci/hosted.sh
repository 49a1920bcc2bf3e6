#!/usr/bin/env bash
# Runs a job of the workflows in .github, in a fresh Debian 12 with Rust, micromamba, Go and Node.js.
#
#   hosted.sh step NAME           one step of .ci/run, after the build whose binaries it uses
#   hosted.sh release             makes the release, and checks its packages
#   hosted.sh publish ARGUMENT    server/packages/publish, which needs no Go
set -euo pipefail
cd "$(dirname "$0")/.."
source .ci/lib.sh

# The runner's user has made the checkout.
if [ -n "${GITHUB_ACTIONS:-}" ]; then git config --global --add safe.directory "$PWD"; fi

# Debian's Python, JDK and Maven are too old. conda-forge's Maven is too, so it only fetches its successor.
tools="$cache/hosted"
maven=3.10.3
micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge \
  python=3.15 pip openjdk=25 maven
export JAVA_HOME="$tools/lib/jvm"
PATH="$tools/apache-maven-$maven/bin:$tools/bin:$PATH"
(cd "$tools" && bin/mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:unpack \
  -DoutputDirectory=. -Dartifact="org.apache.maven:apache-maven:$maven:tar.gz:bin")

case "$*" in
  "step test") .ci/run test ;;
  "step "*)
    # With the settings of .ci/run, so that the step does not compile again.
    CARGO_INCREMENTAL=0 RUSTFLAGS="--cfg tokio_unstable" cargo test --locked --workspace --no-run
    .ci/run "$2"
    ;;
  release)
    .ci/fetch/install.sh buildah gcc-aarch64-linux-gnu jq libc6-dev-arm64-cross
    rustup component add llvm-tools
    rustup target add aarch64-unknown-linux-gnu

    server/packages/release
    server/packages/checks/packages.sh dist
    server/packages/checks/arm64.sh
    ;;
  "publish "*)
    .ci/fetch/install.sh buildah gh jq
    server/packages/publish "${@:2}"
    ;;
  *) die "expected 'step NAME', 'release' or 'publish ARGUMENT', got '$*'" ;;
esac
