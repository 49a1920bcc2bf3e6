{{- /*
Applies the users and the members. It is not a hook: with --wait, Helm would run that only once
a new member and a parent chart's application are ready, and both wait for this Job.
*/ -}}
{{- define "tenure.setupPod" -}}
{{- include "tenure.pod" (list . "-setup") }}
  restartPolicy: Never
  # It must not run beside the Job of the next upgrade.
  terminationGracePeriodSeconds: 1
  containers:
    - name: setup
      {{- include "tenure.container" . | nindent 6 }}
      command: ["/usr/local/bin/tenure", "chart-setup"]
      envFrom:
        - configMapRef:
            name: {{ include "tenure.prefix" . }}-setup
      args:
        - --users=$(USERS)
        - --member=$(LAST_MEMBER)
        {{- include "tenure.asUser" (list . "root") | nindent 8 }}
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
{{- $name := include "tenure.prefix" . }}
{{- $last := printf "%s-%d" $name (sub (int .Values.members) 1) }}
{{- $users := include "tenure.users" . }}
{{- $pod := include "tenure.setupPod" . -}}
# Helm keeps the Job of a failed upgrade. If that starts late, it reads the present values here.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-setup
  labels:
    {{- include "tenure.labelsOf" (list . "-setup") | nindent 4 }}
data:
  USERS: {{ quote $users }}
  LAST_MEMBER: {{ $last }}=https://{{ $last }}.{{ $name }}-members.{{ .Release.Namespace }}.svc:2380
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job runs once and cannot change, so each revision has its own.
  name: {{ $name | trunc 48 }}-setup-{{ print .Release.Revision $users $pod | sha256sum | trunc 8 }}
  labels:
    {{- include "tenure.labelsOf" (list . "-setup") | nindent 4 }}
spec:
  backoffLimit: 2
  template:
    {{- $pod | nindent 4 }}
{{- end }}
