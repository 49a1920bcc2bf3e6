{{- /*
Writes the data from which the first member creates the cluster: a backup, or an empty store.
`restore` is missing after `helm upgrade --reuse-values` from an older chart.
*/ -}}
{{- $name := include "tenure.prefix" . }}
{{- $file := (.Values.restore).file }}
{{- $fetch := and $file (.Values.restore).command }}
{{- /* The log of a backup names the file with its directory. */}}
{{- $path := toString $file | trimPrefix "/backups/" | printf "/backups/%s" }}
{{- $isHook := include "tenure.needsHook" . }}
{{- $action := ternary "init" "restore" (empty $file) }}
{{- if or $isHook (include "tenure.isSeeding" .) -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) }}
{{- /* An earlier attempt's claim without a volume is replaced, because it would keep its storage class. */}}
{{- $isStuck := and $isHook (eq (toString ($claim.status).phase) "Pending") (dig "metadata" "annotations" "helm.sh/hook" "" $claim) }}
{{- if or $file (not $claim) $isStuck -}}
# The first member's claim, which the StatefulSet finds by its name. It must outlive the Job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  labels:
    {{- include "tenure.labelsOf" (list . "") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    {{- if $isHook }}
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    {{- end }}
spec:
  accessModes: ["ReadWriteOnce"]
  resources:
    requests:
      storage: {{ .Values.storage.size }}
  {{- with .Values.storage.class }}
  storageClassName: {{ . }}
  {{- end }}
{{- end }}
---
# Runs once. It fails without a change if the volume has a member's data.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $action }}
  {{- if $isHook }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
  labels:
    {{- include "tenure.labelsOf" (list . (print "-" $action)) | nindent 4 }}
spec:
  # A second attempt would find the files of the first, and its error would hide the cause.
  backoffLimit: 0
  template:
    {{- include "tenure.pod" (list . (print "-" $action)) | nindent 4 }}
      restartPolicy: Never
      {{- if $fetch }}
      initContainers:
        - name: fetch
          {{- include "tenure.copyContainer" . | nindent 10 }}
          command: ["/bin/sh", "-c", {{ include "tenure.literal" $fetch }}, "sh", {{ quote $path }}]
          volumeMounts:
            - name: backups
              mountPath: /backups
            - name: tmp
              mountPath: /tmp
      {{- end }}
      containers:
        - name: {{ $action }}
          {{- include "tenure.container" (list . dict) | nindent 10 }}
          {{- if $file }}
          command: ["/usr/local/bin/tenure", "snapshot", "restore"]
          args:
            - {{ quote $path }}
            - --data-dir=/var/lib/tenure/data
            {{- if eq (toString .Values.restore.rehearsal) "true" }}
            - --rehearsal
            {{- end }}
            {{- with .Values.restore.replaces }}
            - --replaces={{ . }}
            {{- end }}
          {{- else }}
          command: ["/usr/local/bin/tenure", "init"]
          args: ["--auth", "--data-dir=/var/lib/tenure/data"]
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/tenure
            {{- if $file }}
            - name: backups
              mountPath: /backups
              readOnly: true
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ $name }}-0
        {{- if $fetch }}
        - name: backups
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        {{- else if $file }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ required "backup.claim must name the PersistentVolumeClaim that holds restore.file, unless restore.command is set" (.Values.backup).claim | quote }}
        {{- end }}
{{- end }}
