#!/usr/bin/env bash
# Client libraries in other languages, by their own tests where their packages bring them, against Tenure and against etcd with the
# same result: see server/tests/interop/libraries/README.md, also for the longer form. Installs what it needs from PyPI, npm
# and the Go module proxy. First argument: the program to be tried instead of the built one.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server/tests/interop/libraries/run ${1:+--server "$1"}
server/tests/interop/libraries/secured/run --programs "$binaries"
