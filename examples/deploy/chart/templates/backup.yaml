{{- /* `backup` and its defaults are missing after `helm upgrade --reuse-values` from an older chart. */ -}}
{{- if (.Values.backup).schedule }}
{{- $keep := toString (dig "keep" 48 .Values.backup) }}
{{- if not (regexMatch "^[1-9][0-9]*$" $keep) }}
{{- fail (printf "backup.keep must be a positive number, got %s" $keep) }}
{{- end }}
{{- $copy := (.Values.backup.copy).command }}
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
          {{- if $copy }}
          # `tenure` runs the command itself, so that a backup counts only once it is copied.
          initContainers:
            - name: binary
              {{- include "tenure.container" (list . dict) | nindent 14 }}
              command: ["/usr/local/bin/tenure", "chart-copy", "/tmp/tenure"]
              volumeMounts:
                - name: tmp
                  mountPath: /tmp
          {{- end }}
          containers:
            - name: backup
              {{- if $copy }}
              {{- include "tenure.copyContainer" . | nindent 14 }}
              {{- else }}
              {{- include "tenure.container" (list . dict) | nindent 14 }}
              {{- end }}
              command: ["{{ if $copy }}/tmp{{ else }}/usr/local/bin{{ end }}/tenure", "snapshot", "save", "/backups"]
              args:
                - --keep={{ $keep }}
                {{- with $copy }}
                - {{ print "--copy-command=" . | include "tenure.literal" }}
                {{- end }}
                {{- include "tenure.asUser" (list . $user) | nindent 16 }}
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: certificates
                  mountPath: /etc/tenure
                  readOnly: true
                {{- if $copy }}
                - name: tmp
                  mountPath: /tmp
                {{- end }}
          volumes:
            {{- if $copy }}
            - name: tmp
              emptyDir: {}
            {{- end }}
            - name: backups
              {{- if and $copy (not .Values.backup.claim) }}
              emptyDir: {}
              {{- else }}
              persistentVolumeClaim:
                claimName: {{ required "backup.claim must name a PersistentVolumeClaim for the backups, unless backup.copy.command is set" .Values.backup.claim | quote }}
              {{- end }}
            - name: certificates
              secret:
                secretName: {{ ternary (include "tenure.rootSecret" .) (include "tenure.userSecret" (list . $user)) (eq $user "root") | quote }}
                # For the group of the pod, which is not the files' owner.
                defaultMode: 0440
{{- end }}
