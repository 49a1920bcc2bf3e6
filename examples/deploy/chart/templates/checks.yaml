{{- /* Refuses values that would break a cluster. Renders nothing. */ -}}

{{- $name := include "tenure.prefix" . }}
{{- /* Kubernetes accepts a StatefulSet with a longer name, but cannot create its pods. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
{{- fail (printf "the name %s must start with a letter, and have at most 52 letters, digits and hyphens: choose another for the release, or set a short fullnameOverride" $name) }}
{{- end }}

{{- if not (regexMatch "^[1-9]$" (toString .Values.members)) }}
{{- fail (printf "members must be between 1 and 9, got %v" .Values.members) }}
{{- end }}
{{- $members := int .Values.members }}

{{- $state := include "tenure.clusterState" . }}
{{- if not (has $state (list "wait" "new" "existing")) }}
{{- fail (printf "clusterState must be wait, new or existing, got %v" $state) }}
{{- end }}

{{- if and .Values.init (.Values.restore).file }}
{{- fail "init creates an empty cluster, so it cannot be combined with restore.file" }}
{{- end }}

{{- range $user := list "root" "tenure-member" }}
{{- if hasKey (include "tenure.users" $ | fromJson) $user }}
{{- fail (printf "users cannot have the name %s, which the administrator's or the members' certificates have" $user) }}
{{- end }}
{{- end }}

{{- $strategy := .Values.updateStrategy | default "RollingUpdate" }}
{{- if not (has $strategy (list "RollingUpdate" "OnDelete")) }}
{{- fail (printf "updateStrategy must be RollingUpdate or OnDelete, got %v" $strategy) }}
{{- end }}

{{- /* Under another name, the release would lose its volumes and create an empty cluster. */}}
{{- if .Release.IsUpgrade }}
{{- $labels := include "tenure.labelsOf" (list . "") | fromYaml }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- if and (deepEqual .spec.selector.matchLabels $labels) (ne .metadata.name $name) }}
{{- fail (printf "cannot rename the cluster from %s to %s: set fullnameOverride=%s" .metadata.name $name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
The cluster changes by one member at a time, and new pods must not found one of their own. The
installed size is read from that flag, because `kubectl scale` may have changed the replicas.
`lookup` finds nothing under `helm template`.
*/}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $restoring := (.Values.restore).file }}
{{- if and $statefulSet (not $restoring) }}
{{- $installed := $members }}
{{- range $statefulSet.spec.template.spec.containers }}
{{- if eq .name "tenured" }}
{{- range .args }}
{{- if hasPrefix "--initial-cluster=" . }}
{{- $installed = len (splitList "," .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $step := sub $members $installed }}
{{- if and (ne $step 0) (or (eq $state "new") (gt $step 1) (lt $step -1)) }}
{{- fail (printf "cannot change members from %d to %d: add or remove one member at a time; see docs/operations/kubernetes.md" $installed $members) }}
{{- end }}

{{- /* The override names one revision, so that --reuse-values does not keep it in force. */}}
{{- $isRepair := eq (int .Values.repairRevision) .Release.Revision }}

{{- /*
Kubernetes deletes the last pod at once, and restarts the others. If its member still votes, that can
cost the quorum which its removal needs. A removed member exits, so its pod is unready and restarts.
*/}}
{{- if and (lt $step 0) (not $isRepair) }}
{{- $refusal := printf "cannot lower members from %d to %d, which could cost the quorum" $installed $members }}
{{- $leaving := printf "%s-%d" $name $members }}
{{- $pod := lookup "v1" "Pod" .Release.Namespace $leaving }}
{{- range ($pod.status).containerStatuses }}
{{- if and (eq .name "tenured") (or .ready (and (.state).running (not .restartCount))) }}
{{- fail (printf "%s: %s still runs; first run `tenure member remove %s`, and wait for it to exit. If it is no member, add --set repairRevision=%d" $refusal $leaving $leaving $.Release.Revision) }}
{{- end }}
{{- end }}
{{- range $number := until $members }}
{{- $staying := printf "%s-%d" $name $number }}
{{- if not (lookup "v1" "Pod" $.Release.Namespace $staying | include "tenure.isReady") }}
{{- fail (printf "%s: %s is not ready; repair it first, or if this upgrade is the repair, add --set repairRevision=%d" $refusal $staying $.Release.Revision) }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
A rolling update of parallel pods stops the last one whatever the state of the others, and ignores
the disruption budget. A pod that this upgrade removes need not be ready, and if none is, there is no
quorum to lose.
*/}}
{{- $ready := int ($statefulSet.status).readyReplicas }}
{{- $staying := min $members (int $statefulSet.spec.replicas) }}
{{- if and (eq $strategy "RollingUpdate") (gt $ready 0) (lt $ready $staying) (not $isRepair) }}
{{- fail (printf "only %d of %d members are ready, and an upgrade would stop another one: repair the member first, or if this upgrade is the repair, add --set repairRevision=%d and afterwards run `kubectl delete pod %s`; see docs/operations/kubernetes.md" $ready $staying .Release.Revision (include "tenure.unreadyPods" .)) }}
{{- end }}

{{- if and .Values.init (gt $ready 0) }}
{{- fail "init would stop the members of a cluster that already serves; unset it" }}
{{- end }}
{{- end }}

{{- /* The Job of a restore that has begun. Other upgrades need no permission to read Jobs. */}}
{{- $jobName := printf "%s-restore" $name }}
{{- $job := dict }}
{{- if and $statefulSet (not $statefulSet.spec.replicas) }}
{{- $job = lookup "batch/v1" "Job" .Release.Namespace $jobName }}
{{- end }}

{{- if and $restoring (eq $state "new") }}
{{- fail "a restore needs clusterState=wait, or the members without data could found an empty cluster; see docs/operations/recovery.md" }}
{{- end }}

{{- if $restoring }}
{{- /* Members with their old data would continue the old cluster. This also protects one that runs. */}}
{{- $claims := include "tenure.claims" . | splitList " " | compact }}
{{- if $job }}{{ $claims = without $claims (printf "data-%s-0" $name) }}{{ end }}
{{- if $claims }}
{{- fail (printf "cannot restore while members have volumes (%s): to replace the whole cluster, stop it and delete these claims as docs/operations/recovery.md describes; otherwise unset restore.file" (join " " $claims)) }}
{{- end }}
{{- else if and $job (not ($job.status).succeeded) }}
{{- fail (printf "cannot start the members, because the restore has not succeeded: wait for it, or see `kubectl logs job/%s` and docs/operations/recovery.md" $jobName) }}
{{- end }}
