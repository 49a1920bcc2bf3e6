#!/usr/bin/env bash
# Stages a day of faults beside a real Prometheus and Alertmanager; see day.py, endings.py and
# incidents.py in server/tests/problems. With --all, there are more clients and longer incidents.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh
source grafana/setup

namespace=(unshare --mount)
if [ "$(id -u)" != 0 ]; then namespace+=(--map-root-user); fi
earlier="$(.ci/fetch/earlier-releases.sh "$latest_release")"
"${namespace[@]}" python3 server/tests/problems/day.py "${TENURE_BIN:-$binaries}" "$earlier"
"${namespace[@]}" python3 server/tests/problems/endings.py "${TENURE_BIN:-$binaries}" "$@"
"${namespace[@]}" --net sh -c 'ip link set lo up && exec "$@"' sh \
  python3 server/tests/problems/incidents.py "${TENURE_BIN:-$binaries}" "$@"
