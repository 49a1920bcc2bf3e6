#!/usr/bin/env bash
# Restarts applications under load, and fails if a request or a message is lost: first 40 instances
# behind HAProxy and nginx while Tenure's leader is killed, then the libraries inside web frameworks.
#
#   rolling-deploy.sh [[--count N] APPLICATION...]    only these of clients/conformance/restarts
#
# TENURE_BIN: the directory of tenured and tenure, if not target/debug.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

binaries="${TENURE_BIN:-$binaries}"
require_binary "$binaries/tenured"

if [ $# = 0 ]; then
  PATH="$PATH:/usr/sbin" python3 server/tests/rolling_deploy/deploy.py "$binaries"
  set -- --count 10 spring nestjs net-http fastapi go python
fi

export PYTHONPATH="$PWD/clients/conformance:$PWD/clients/python/src"
exec clients/conformance/cluster.py run "$binaries/tenured" python3 -m restarts "$@"
