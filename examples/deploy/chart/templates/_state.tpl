{{- /* The state of the installed release. `lookup` finds nothing under `helm template`. */ -}}

{{- /* The names of the members' claims that exist. */ -}}
{{- define "tenure.claims" -}}
{{- $claims := list }}
{{- range $number := until 9 }}
{{- $claim := printf "data-%s-%d" $.Release.Name $number }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}{{ $claims = append $claims $claim }}{{ end }}
{{- end }}
{{- join " " $claims }}
{{- end -}}

{{- /* The value of --initial-cluster-state. `new` ends at the first upgrade, because --reuse-values keeps the default of earlier charts. */ -}}
{{- define "tenure.clusterState" -}}
{{- $state := .Values.clusterState | default "wait" }}
{{- if and (eq $state "new") (include "tenure.claims" .) }}wait{{ else }}{{ $state }}{{ end }}
{{- end -}}

{{- /*
Not empty if Helm must initialize the first volume in a hook: at a first installation, or after that
hook has failed. Only Helm itself gets a list from `lookup`. Argo CD would run a hook at every
synchronization, and `kubectl apply` knows none.
*/ -}}
{{- define "tenure.needsHook" -}}
{{- $namespace := .Release.Namespace }}
{{- if and (eq (.Values.clusterState | default "wait") "wait") (not (include "tenure.isSeeding" .)) }}
{{- if not (lookup "apps/v1" "StatefulSet" $namespace .Release.Name) }}
{{- if include "tenure.claims" . }}
{{- $job := lookup "batch/v1" "Job" $namespace (printf "%s-init" .Release.Name) }}
{{- if and $job (not ($job.status).succeeded) }}true{{ end }}
{{- else if lookup "v1" "PersistentVolumeClaim" $namespace "" }}true
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* Not empty while the values stop the members, so that a Job can write the first volume. */ -}}
{{- define "tenure.isSeeding" -}}
{{- if or .Values.init (.Values.restore).file }}true{{ end }}
{{- end -}}

{{- /* The names of the pods that exist, but are not ready. */ -}}
{{- define "tenure.unreadyPods" -}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $names := list }}
{{- if and $statefulSet (lt (int ($statefulSet.status).readyReplicas) (int $statefulSet.spec.replicas)) }}
{{- range $number := until (int .Values.members) }}
{{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name $number) }}
{{- $isReady := false }}
{{- range (.status).conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}{{ end }}
{{- if not $isReady }}{{ $names = append $names .metadata.name }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- join " " $names }}
{{- end -}}
