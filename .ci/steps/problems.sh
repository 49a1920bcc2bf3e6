#!/usr/bin/env bash
# Stages a day of faults beside a real Prometheus; see server/tests/problems/day.py.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh
source grafana/setup

namespace=(unshare --mount)
if [ "$(id -u)" != 0 ]; then namespace+=(--map-root-user); fi
earlier="$(.ci/fetch/earlier-releases.sh "$latest_release")"
"${namespace[@]}" python3 server/tests/problems/day.py "${TENURE_BIN:-$binaries}" "$earlier"
