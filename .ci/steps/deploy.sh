#!/usr/bin/env bash
# Validates the examples in examples/deploy/: the unit with systemd-analyze, and the manifests and the
# rendered chart against the types of the Kubernetes API. Also checks that the server knows the flags
# that they pass.
#
#   deploy.sh [TENURED [CHART]]    uses these instead of the debug build and the chart's source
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

helm="$(packaging_tools)/helm"
chart="${2:-examples/deploy/chart}"
"$helm" lint --strict --quiet "$chart"
python3 server/packages/checks/chart.py "$helm" "$chart"
git show "$latest_release:examples/deploy/chart/values.yaml" | "$helm" template "$chart" --values - > /dev/null

# Renders the chart into $unit/NAME.yaml, and validates that: render NAME HELM_FLAG...
render() {
  "$helm" template tenure "$chart" --namespace default "${@:2}" > "$unit/$1.yaml"
  "$tools/python" .ci/steps/deploy.py "$server" "$unit/$1.yaml"
}

render backups --set members=5,oneMemberPerNode=true,storage.class=fast,backup.schedule=@hourly,backup.claim=backups
render init --set init=true
render copies --set backup.schedule=@hourly,backup.copy.image=a,backup.copy.command=b,backup.copy.secret=c \
  --set restore.file=backup.db,restore.command=d

# Every kind of pod has each of these values.
shared='imagePullSecrets[0].name=given,tolerations[0].key=given,nodeSelector.a=given,podAnnotations.a=given'
shared+=,podLabels.a=given,priorityClassName=given,serviceAccountName=given,resources.limits.cpu=given
shared+=,podSecurityContext.fsGroupChangePolicy=given,backup.schedule=@hourly,backup.claim=backups
render restore --set "$shared,storage.class=fast,restore.file=backup.db"
render users --set "$shared,fullnameOverride=other,users.app={lock a}"
# That is eight for each pod, and one for each container.
for expected in restore:37 users:28; do
  name="${expected%:*}"
  [ "$(grep -c ': given$' "$unit/$name.yaml")" = "${expected#*:}" ] || die "the pods of $name do not have all nine values"
done

# The plain manifests are forms of the chart.
render plain --set "updateStrategy=OnDelete,tag=$(workspace_version)" --show-only templates/cluster.yaml
"$tools/python" server/packages/checks/same.py "$unit/plain.yaml" examples/deploy/kubernetes.yaml
"$helm" template tenure "$chart" --set "init=true,tag=$(workspace_version)" --show-only templates/restore.yaml > "$unit/job.yaml"
"$tools/python" server/packages/checks/same.py "$unit/job.yaml" examples/deploy/kubernetes-init.yaml
