#!/usr/bin/env bash
# Validates the examples in examples/deploy/: the unit with systemd-analyze, and the manifests against
# the types of the Kubernetes API. Also checks that the server knows the flags that they pass.
#
#   deploy.sh [TENURED]    uses this server instead of the debug build
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

server="${1:-$binaries/tenured}"
# The limit for the exposure score of `systemd-analyze security`, from 0 to 100.
exposure_max=20

require_binary "$server"
tools="$(kubernetes_tools)"

unit="$(mktemp -d)"
trap 'rm -rf "$unit"' EXIT
# systemd checks that the binary exists.
sed "s|^ExecStart=/usr/local/bin/tenured|ExecStart=$(realpath "$server")|" examples/deploy/tenured.service > "$unit/tenured.service"
# Warnings do not change the exit code, so any output counts as a failure.
said="$(systemd-analyze verify --man=no --recursive-errors=no "$unit/tenured.service" 2>&1)"
if [ -n "$said" ]; then
  echo "$said" >&2
  exit 1
fi
systemd-analyze security --no-pager --offline=true --threshold="$exposure_max" "$unit/tenured.service" > "$unit/exposure" || {
  cat "$unit/exposure" >&2
  exit 1
}
tail -n 1 "$unit/exposure"

if grep -E '^(After|Requires|BindsTo)=.*tenured' examples/deploy/tenure-backup.service >&2; then
  die "the backup must not wait for tenured.service, whose start has no time limit"
fi

"$tools/python" .ci/steps/deploy.py "$server" examples/deploy/kubernetes.yaml
