{{- /* `backup` and its defaults are missing after `helm upgrade --reuse-values` from an older chart. */ -}}
{{- if (.Values.backup).schedule }}
{{- $keep := toString (dig "keep" 48 .Values.backup) }}
{{- if not (regexMatch "^[1-9][0-9]*$" $keep) }}
{{- fail (printf "backup.keep must be a positive number, got %s" $keep) }}
{{- end }}
{{- $endpoints := list }}
{{- range $number := until (int .Values.members) }}
{{- $endpoints = append $endpoints (printf "https://%s-%d.%s-members.%s.svc:2379" $.Release.Name $number $.Release.Name $.Release.Namespace) }}
{{- end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  # Not the members' labels, by which the services and the disruption budget select pods.
  labels: &labels
    app.kubernetes.io/name: {{ .Chart.Name }}-backup
    app.kubernetes.io/instance: {{ .Release.Name }}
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
        metadata:
          labels: *labels
          {{- with .Values.podAnnotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- with include "tenure.placement" . }}
          {{- . | nindent 10 }}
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
            - name: backup
              image: {{ include "tenure.image" . }}
              command: ["/usr/local/bin/tenure", "snapshot", "save", "/backups"]
              args:
                - --keep={{ $keep }}
                - --endpoints={{ join "," $endpoints }}
                - --cacert=/etc/tenure/ca.crt
                - --cert={{ include "tenure.keyPair" (list . "root") }}.crt
                - --key={{ include "tenure.keyPair" (list . "root") }}.key
              resources:
                requests:
                  cpu: 100m
                  memory: 128Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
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
                secretName: {{ .Values.backup.certificates | default "tenure-backup-certificates" | quote }}
                # For the group of the pod, which is not the files' owner.
                defaultMode: 0440
{{- end }}
