#!/usr/bin/env bash
# Tests Patroni and vip-manager on the v2 API, after a migration from etcd. examples/patroni/README.md
# has the long form.
#
#   patroni-v2.sh [TENURED]    uses this server instead of the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

"${as_root[@]}" env TENURED="${1:-$binaries/tenured}" TENURE_PEERS="$cache" \
  timeout 600 examples/patroni/test-v2 migrate vip leader
