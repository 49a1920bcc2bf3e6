#!/usr/bin/env bash
# Stages every problem code beside a real Prometheus; see problems.py.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh
source grafana/setup

namespace=(unshare --mount)
if [ "$(id -u)" != 0 ]; then namespace+=(--map-root-user); fi
"${namespace[@]}" python3 .ci/steps/problems.py "${TENURE_BIN:-$binaries}"
