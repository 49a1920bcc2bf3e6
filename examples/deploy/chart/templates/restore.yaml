{{- /*
Writes the data from which the first member creates the cluster: a backup, or an empty store.
`restore` is missing after `helm upgrade --reuse-values` from an older chart.
*/ -}}
{{- $file := (.Values.restore).file }}
{{- $isHook := include "tenure.needsHook" . }}
{{- $action := ternary "init" "restore" (empty $file) }}
{{- if or $isHook (include "tenure.isSeeding" .) -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" .Release.Name) }}
{{- if and $isHook $claim (eq (toString ($claim.status).phase) "Pending") }}
{{- fail (printf "the claim data-%s-0 of an earlier attempt has no volume, and would keep its storage class; delete it and the Job %s-init, and try again" .Release.Name .Release.Name) }}
{{- end }}
{{- if or $file (not $claim) -}}
# The first member's claim, which the StatefulSet finds by its name. It must outlive the Job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ .Release.Name }}-0
  labels:
    app.kubernetes.io/name: {{ .Chart.Name }}
    app.kubernetes.io/instance: {{ .Release.Name }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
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
  name: {{ .Release.Name }}-{{ $action }}
  {{- if $isHook }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
  # Not the members' labels, by which the services and the disruption budget select pods.
  labels: &labels
    app.kubernetes.io/name: {{ .Chart.Name }}-{{ $action }}
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  # A second attempt would find the files of the first, and its error would hide the cause.
  backoffLimit: 0
  template:
    metadata:
      labels: *labels
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- with include "tenure.placement" . }}
      {{- . | nindent 6 }}
      {{- end }}
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: {{ $action }}
          image: {{ include "tenure.image" . }}
          {{- if $file }}
          command: ["/usr/local/bin/tenure", "snapshot", "restore"]
          args:
            {{- /* The log of a backup names the file with its directory. */}}
            - {{ toString $file | trimPrefix "/backups/" | printf "/backups/%s" | quote }}
            - --data-dir=/var/lib/tenure/data
            {{- with .Values.restore.replaces }}
            - --replaces={{ . }}
            {{- end }}
          {{- else }}
          command: ["/usr/local/bin/tenure", "init"]
          args: ["--auth", "--data-dir=/var/lib/tenure/data"]
          {{- end }}
          # Like a member, the restore holds all keys in memory.
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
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
            claimName: data-{{ .Release.Name }}-0
        {{- if $file }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ required "backup.claim must name the PersistentVolumeClaim that holds restore.file" (.Values.backup).claim | quote }}
        {{- end }}
{{- end }}
