{{- /*
Applies the users and the members in an init container, so the pod is ready once that has succeeded,
and its idle container never has root's key.

Unlike a Job, a Deployment runs again when values return to an earlier state, and stops the earlier
attempt first. It is not a hook: with --wait, Helm would run that only once a new member and a parent
chart's application are ready, and both wait for this pod.

`helm template` cannot tell whether earlier values had users, so there the pod always exists.
*/ -}}
{{- $isManaged := include "tenure.managesUsers" . }}
{{- if or $isManaged (not (include "tenure.seesCluster" .)) }}
{{- $name := include "tenure.prefix" . }}
{{- $labels := include "tenure.labelsOf" (list . "-setup") }}
{{- $last := printf "%s-%d" $name (sub (int .Values.members) 1) }}
{{- $resources := .Values.setupResources | default
  (merge (dict "requests" (dict "cpu" "10m" "memory" "32Mi")) (omit (.Values.resources | default dict) "requests")) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-setup
  labels:
    {{- $labels | nindent 4 }}
spec:
  replicas: {{ if include "tenure.isSeeding" . }}0{{ else }}1{{ end }}
  revisionHistoryLimit: 0
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    {{- include "tenure.pod" (list . "-setup") | nindent 4 }}
      terminationGracePeriodSeconds: 1
      initContainers:
        - name: setup
          {{- include "tenure.container" (list . (dict "resources" $resources)) | nindent 10 }}
          command: ["/usr/local/bin/tenure", "chart-setup"]
          args:
            - {{ print "--users=" (include "tenure.users" .) | include "tenure.literal" }}
            {{- if $isManaged }}
            - --member={{ $last }}=https://{{ $last }}.{{ $name }}-members.{{ .Release.Namespace }}.svc:2380
            {{- end }}
            {{- include "tenure.asUser" (list . "root") | nindent 12 }}
          env:
            # Every `helm upgrade` replaces the pod, and so undoes changes that were made by hand.
            - name: RELEASE_REVISION
              value: {{ quote .Release.Revision }}
            {{- if not $isManaged }}
            - name: TENURE_CHART_IF_EXISTS
              value: /etc/tenure/ca.crt
            {{- end }}
          volumeMounts:
            - name: certificates
              mountPath: /etc/tenure
              readOnly: true
      containers:
        - name: idle
          {{- include "tenure.container" (list . (dict "resources" $resources)) | nindent 10 }}
          # The image has no `sleep`. This command waits for input, and could reach no member with it.
          command: ["/usr/local/bin/tenure", "put", "unused", "-", "--endpoints=127.0.0.1:1"]
          stdin: true
      volumes:
        - name: certificates
          secret:
            secretName: {{ include "tenure.rootSecret" . | quote }}
            optional: {{ not $isManaged }}
            defaultMode: 0440
{{- end }}
