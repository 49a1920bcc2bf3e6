{{- /* Where all pods run, and how they pull the image. Empty if no such value is set. */ -}}
{{- define "tenure.placement" -}}
{{- $fields := dict }}
{{- range $name := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $name }}{{ $_ := set $fields $name . }}{{ end }}
{{- end }}
{{- with $fields }}{{ toYaml . }}{{ end }}
{{- end -}}

{{- /* The reference of the image. A values file gives a long number as a float. */ -}}
{{- define "tenure.image" -}}
{{- $tag := .Values.tag | default .Chart.AppVersion }}
{{- if and (kindIs "float64" $tag) (eq (floor $tag) $tag) }}{{ $tag = int64 $tag }}{{ end }}
{{- $tag = toString $tag | trimPrefix "@" }}
{{- if contains "@" .Values.image }}{{ .Values.image }}
{{- else if hasPrefix "sha256:" $tag }}{{ .Values.image }}@{{ $tag }}
{{- else }}{{ .Values.image }}:{{ $tag }}
{{- end }}
{{- end -}}

{{- /* The path of a certificate and its key, without the extension: (list $ NAME). */ -}}
{{- define "tenure.keyPair" -}}
/etc/tenure/{{ if eq (toString (first .).Values.certificateFormat) "kubernetes" }}tls{{ else }}{{ last . }}{{ end }}
{{- end -}}
