{{- /* `podMonitor` is missing after `helm upgrade --reuse-values` from an older chart. */ -}}
{{- if (.Values.podMonitor).enabled }}
{{- $name := include "tenure.prefix" . }}
{{- $labels := include "tenure.labelsOf" (list . "") | fromYaml -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- merge (dict) (.Values.podMonitor.labels | default dict) $labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.podMonitor.interval | default "15s" }}
      relabelings:
        # The alerts and dashboards expect one job for each cluster, with "tenure" in its name.
        - action: replace
          targetLabel: job
          replacement: tenure/{{ .Release.Namespace }}/{{ $name }}
        # A pod's address changes when it is recreated.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
