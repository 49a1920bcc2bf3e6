{{- /* The prefix of all objects' names. */ -}}
{{- define "tenure.prefix" -}}
{{- .Values.fullnameOverride | default .Release.Name }}
{{- end -}}

{{- /* The labels of the members, or with a suffix those of other pods: (list $ SUFFIX). */ -}}
{{- define "tenure.labelsOf" -}}
app.kubernetes.io/name: {{ (first .).Chart.Name }}{{ last . }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
{{- end -}}

{{- /*
What all pod templates share: (list $ SUFFIX). It ends inside `spec`, which the caller continues.

A Job ends only if a mesh's sidecar ends too. The Jobs that write the first volume call no member, and
ask for no sidecar. The others ask for one that Kubernetes stops.
*/ -}}
{{- define "tenure.pod" -}}
{{- $values := (first .).Values }}
{{- $labels := dict }}
{{- $annotations := dict }}
{{- if has (last .) (list "-init" "-restore") }}
{{- $labels = dict "sidecar.istio.io/inject" "false" }}
{{- $annotations = dict "linkerd.io/inject" "disabled" }}
{{- else if last . }}
{{- $annotations = dict "sidecar.istio.io/nativeSidecar" "true" "config.alpha.linkerd.io/proxy-enable-native-sidecar" "true" }}
{{- end }}

{{- /* `helm upgrade --reuse-values` from an older chart lacks the defaults of values.yaml. */}}
{{- $context := dict }}
{{- if not (hasKey ($values.podSecurityContext | default dict) "runAsNonRoot") }}
{{- $context = dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532
  "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- end }}
{{- range $field, $value := $values.podSecurityContext }}
{{- $context = ternary (omit $context $field) (set $context $field $value) (kindIs "invalid" $value) }}
{{- end -}}

metadata:
  labels:
    {{- merge (include "tenure.labelsOf" . | fromYaml) $labels ($values.podLabels | default dict) | toYaml | nindent 4 }}
  {{- with merge $annotations ($values.podAnnotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
  {{- with get $values $field }}{{ dict $field . | toYaml | nindent 2 }}{{ end }}
  {{- end }}
  automountServiceAccountToken: false
  # The server would take the variables of a service, such as TENURE_PORT, for settings.
  enableServiceLinks: false
  securityContext:
    {{- toYaml $context | nindent 4 }}
{{- end -}}

{{- /* What all containers share, with another image or other resources if given: (list $ DICT). */ -}}
{{- define "tenure.container" -}}
image: {{ (last .).image | default (include "tenure.image" (first .)) }}
resources:
  {{- (last .).resources | default (first .).Values.resources | toYaml | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
{{- end -}}

{{- /* What the containers share that copy a backup out of the cluster or back. They need the volume `tmp`. */ -}}
{{- define "tenure.copyContainer" -}}
{{- $copy := (.Values.backup).copy | default dict }}
{{- $image := required "backup.copy.image must name an image with /bin/sh and the programs of your command" $copy.image }}
{{- include "tenure.container" (list . (dict "image" $image)) }}
env:
  - name: HOME
    value: /tmp
{{- with $copy.secret }}
envFrom:
  - secretRef:
      name: {{ quote . }}
{{- end }}
{{- end -}}

{{- /* Quotes a container's argument, so that Kubernetes expands no $(NAME) in it. */ -}}
{{- define "tenure.literal" -}}
{{ replace "$" "$$" . | toJson }}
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

{{- /* The name of a certificate's and its key's files, without the extension: (list $ NAME). */ -}}
{{- define "tenure.keyPair" -}}
{{ if eq (toString (first .).Values.certificateFormat) "kubernetes" }}tls{{ else }}{{ last . }}{{ end }}
{{- end -}}

{{- /* The secret with the administrator's certificate. */ -}}
{{- define "tenure.rootSecret" -}}
{{- (.Values.backup).certificates | default "tenure-backup-certificates" }}
{{- end -}}

{{- /* The arguments with which `tenure` connects to the members as a user: (list $ USER). */ -}}
{{- define "tenure.asUser" -}}
{{- $root := first . }}
{{- $name := include "tenure.prefix" $root }}
{{- $endpoints := list }}
{{- range $number := until (int $root.Values.members) }}
{{- $endpoints = append $endpoints (printf "https://%s-%d.%s-members.%s.svc:2379" $name $number $name $root.Release.Namespace) }}
{{- end -}}
- --endpoints={{ join "," $endpoints }}
- --cacert=/etc/tenure/ca.crt
- --cert=/etc/tenure/{{ include "tenure.keyPair" . }}.crt
- --key=/etc/tenure/{{ include "tenure.keyPair" . }}.key
{{- end -}}
