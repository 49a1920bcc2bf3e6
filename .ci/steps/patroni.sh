#!/usr/bin/env bash
# Tests that Patroni, which uses etcd's JSON gateway, bootstraps a cluster on Tenure and survives a
# switchover and a crash of its primary, and that the DNS names follow the primary. For all faults,
# five times each, run `examples/patroni/test --rounds 5`. Then tests Debian 12's Patroni 3.0.2 with
# a password.
#
#   patroni.sh [TENURED]    uses this server instead of the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

export TENURED="${1:-$binaries/tenured}"
timeout 600 examples/patroni/test bootstrap switchover kill
TENURE_PEERS="$cache" timeout 600 examples/patroni/test-legacy
