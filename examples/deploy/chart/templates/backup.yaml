{{- /* `backup` and its defaults are missing after `helm upgrade --reuse-values` from an older chart. */ -}}
{{- if (.Values.backup).schedule }}
{{- $keep := toString (dig "keep" 48 .Values.backup) }}
{{- if not (regexMatch "^[1-9][0-9]*$" $keep) }}
{{- fail (printf "backup.keep must be a positive number, got %s" $keep) }}
{{- end }}
{{- $user := include "tenure.backupUser" . }}
{{- $name := include "tenure.prefix" . -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 }}-backup
  labels:
    {{- include "tenure.labelsOf" (list . "-backup") | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  {{- if (.Values.restore).file }}
  # The restore needs the claim, which perhaps only one node can mount.
  suspend: true
  {{- end }}
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs, or cannot be scheduled, would prevent all later ones.
      activeDeadlineSeconds: 3600
      template:
        {{- include "tenure.pod" (list . "-backup") | nindent 8 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "tenure.container" (list . dict) | nindent 14 }}
              command: ["/usr/local/bin/tenure", "snapshot", "save", "/backups"]
              args:
                - --keep={{ $keep }}
                {{- include "tenure.asUser" (list . $user) | nindent 16 }}
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: certificates
                  mountPath: /etc/tenure
                  readOnly: true
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "backup.claim must name a PersistentVolumeClaim for the backups" .Values.backup.claim | quote }}
            - name: certificates
              secret:
                secretName: {{ ternary (include "tenure.rootSecret" .) (include "tenure.userSecret" (list . $user)) (eq $user "root") | quote }}
                # For the group of the pod, which is not the files' owner.
                defaultMode: 0440
{{- end }}
