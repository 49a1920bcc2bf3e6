{{- /*
Applies the users and the members. It is not a hook: with --wait, Helm would run that only once
a new member and a parent chart's application are ready, and both wait for this Job.
*/ -}}
{{- define "tenure.setupPod" -}}
{{- $name := include "tenure.prefix" . }}
{{- $last := printf "%s-%d" $name (sub (int .Values.members) 1) }}
{{- include "tenure.pod" (list . "-setup") }}
  restartPolicy: Never
  # It must not run beside the Job of the next upgrade.
  terminationGracePeriodSeconds: 1
  containers:
    - name: setup
      {{- include "tenure.container" . | nindent 6 }}
      command: ["/usr/local/bin/tenure", "chart-setup"]
      args:
        - {{ print "--users=" (include "tenure.users" .) | quote }}
        - --member={{ $last }}=https://{{ $last }}.{{ $name }}-members.{{ .Release.Namespace }}.svc:2380
        {{- include "tenure.asRoot" . | nindent 8 }}
      volumeMounts:
        - name: certificates
          mountPath: /etc/tenure
          readOnly: true
  volumes:
    - name: certificates
      secret:
        secretName: {{ include "tenure.rootSecret" . | quote }}
        defaultMode: 0440
{{- end -}}

{{- if and (include "tenure.managesUsers" .) (not (include "tenure.isSeeding" .)) }}
{{- $pod := include "tenure.setupPod" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job runs once and cannot change, so each revision has its own.
  name: {{ include "tenure.prefix" . | trunc 48 }}-setup-{{ print .Release.Revision $pod | sha256sum | trunc 8 }}
  labels:
    {{- include "tenure.labelsOf" (list . "-setup") | nindent 4 }}
spec:
  backoffLimit: 2
  template:
    {{- $pod | nindent 4 }}
{{- end }}
