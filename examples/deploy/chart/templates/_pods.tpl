{{- /* Where all pods run, and how they pull the image. Empty if no such value is set. */ -}}
{{- define "tenure.placement" -}}
{{- $fields := dict }}
{{- range $name := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $name }}{{ $_ := set $fields $name . }}{{ end }}
{{- end }}
{{- with $fields }}{{ toYaml . }}{{ end }}
{{- end -}}
