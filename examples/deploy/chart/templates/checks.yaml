{{- /* Refuses values that would break a cluster. Renders nothing. */ -}}

{{- if not (regexMatch "^[1-9]$" (toString .Values.members)) }}
{{- fail (printf "members must be between 1 and 9, got %v" .Values.members) }}
{{- end }}
{{- $members := int .Values.members }}

{{- $state := .Values.clusterState | default "new" }}
{{- if not (has $state (list "new" "existing")) }}
{{- fail (printf "clusterState must be new or existing, got %v" $state) }}
{{- end }}

{{- /*
New pods with another --initial-cluster could found a second cluster behind the same service. The
installed size is read from that flag, because `kubectl scale` may have changed the replicas.
`lookup` finds nothing under `helm template`.
*/}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $installed := $members }}
{{- range .spec.template.spec.containers }}
{{- if eq .name "tenured" }}
{{- range .args }}
{{- if hasPrefix "--initial-cluster=" . }}
{{- $installed = len (splitList "," .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $step := sub $members $installed }}
{{- if and (ne $step 0) (or (ne $state "existing") (gt $step 1) (lt $step -1)) }}
{{- fail (printf "cannot change members from %d to %d: run `tenure member add` or `tenure member remove` for one member, then change members by one and set clusterState=existing; see docs/operating.md" $installed $members) }}
{{- end }}
{{- end }}
