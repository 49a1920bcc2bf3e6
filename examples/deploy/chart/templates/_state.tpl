{{- /* The state of the installed release. `lookup` finds nothing under `helm template`. */ -}}

{{- /* Not empty unless `lookup` is disabled. */ -}}
{{- define "tenure.seesCluster" -}}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}true{{ end }}
{{- end -}}

{{- /* The names of the members' claims that exist. */ -}}
{{- define "tenure.claims" -}}
{{- $name := include "tenure.prefix" . }}
{{- $claims := list }}
{{- range $number := until 9 }}
{{- $claim := printf "data-%s-%d" $name $number }}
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
hook has failed. A release that has its service is past that hook, even if it has lost all claims.
Argo CD would run a hook at every synchronization, and `kubectl apply` knows none.
*/ -}}
{{- define "tenure.needsHook" -}}
{{- $name := include "tenure.prefix" . }}
{{- $namespace := .Release.Namespace }}
{{- if and (eq (.Values.clusterState | default "wait") "wait") (not (include "tenure.isSeeding" .)) }}
{{- if not (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- if include "tenure.claims" . }}
{{- $job := lookup "batch/v1" "Job" $namespace (printf "%s-init" $name) }}
{{- if and $job (not ($job.status).succeeded) }}true{{ end }}
{{- else if and (include "tenure.seesCluster" .) (not (lookup "v1" "Service" $namespace (printf "%s-members" $name))) }}true
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* Not empty while the values stop the members, so that a Job can write the first volume. */ -}}
{{- define "tenure.isSeeding" -}}
{{- if or .Values.init (.Values.restore).file }}true{{ end }}
{{- end -}}

{{- /* Not empty if the given pod is ready, and not being deleted. */ -}}
{{- define "tenure.isReady" -}}
{{- if not (.metadata).deletionTimestamp }}
{{- range (.status).conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}true{{ end }}{{ end }}
{{- end }}
{{- end -}}

{{- /* The names of the pods that exist, but are not ready. */ -}}
{{- define "tenure.unreadyPods" -}}
{{- $name := include "tenure.prefix" . }}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $names := list }}
{{- if and $statefulSet (lt (int ($statefulSet.status).readyReplicas) (int $statefulSet.spec.replicas)) }}
{{- range $number := until (int .Values.members) }}
{{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $number) }}
{{- if not (include "tenure.isReady" .) }}{{ $names = append $names .metadata.name }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- join " " $names }}
{{- end -}}

{{- /* The value `users` in JSON, without those that are false or null. */ -}}
{{- define "tenure.users" -}}
{{- $users := dict }}
{{- range $user, $grants := .Values.users }}
{{- if kindIs "slice" $grants }}{{ $_ := set $users $user $grants }}{{ end }}
{{- end }}
{{- /* An earlier installation keeps its backups as root, because its feature level may be held. */}}
{{- $saver := print (include "tenure.prefix" . | trunc 45) "-backup-job" }}
{{- if and .Values.createCertificates (or .Release.IsInstall (lookup "v1" "Secret" .Release.Namespace (include "tenure.userSecret" (list . $saver)))) }}
{{- $_ := set $users $saver (list "role tenure:backup") }}
{{- end }}
{{- toJson $users }}
{{- end -}}

{{- /* The secret with a user's certificate: (list $ USER). */ -}}
{{- define "tenure.userSecret" -}}
{{ (first .).Values.userSecretPrefix | default "" }}{{ last . }}-certificates
{{- end -}}

{{- /* The last user with the role for backups, or root if there is none. */ -}}
{{- define "tenure.backupUser" -}}
{{- $found := "root" }}
{{- range $user, $grants := include "tenure.users" . | fromJson }}
{{- if has "role tenure:backup" $grants }}{{ $found = $user }}{{ end }}
{{- end }}
{{- $found }}
{{- end -}}

{{- /* Not empty if the chart manages users. The label keeps that on after the last one is removed. */ -}}
{{- define "tenure.managesUsers" -}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "tenure.prefix" .) }}
{{- if or .Values.createCertificates (kindIs "map" .Values.users) (dig "metadata" "labels" "tenure/manages-users" "" $statefulSet) }}true{{ end }}
{{- end -}}
