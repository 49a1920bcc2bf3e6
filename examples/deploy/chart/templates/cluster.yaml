{{- define "tenure.members" -}}
{{- $name := include "tenure.prefix" . }}
{{- $members := list }}
{{- range $number := until (int .Values.members) }}
{{- $member := printf "%s-%d" $name $number }}
{{- $members = append $members (printf "%s=https://%s.%s-members.$(POD_NAMESPACE).svc:2380" $member $member $name) }}
{{- end }}
{{- join "," $members }}
{{- end -}}
{{- $name := include "tenure.prefix" . }}
{{- $labels := include "tenure.labelsOf" (list . "") }}
{{- $file := include "tenure.keyPair" (list . (.Values.createCertificates | default false | ternary "tls" "$(POD_NAME)")) }}
{{- $keyPair := printf "/etc/tenure/%s" $file -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- with .Values.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: client
      port: 2379
      targetPort: client
---
# DNS names of the members. They must resolve before the members are ready, because members become
# ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels:
    {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: client
      port: 2379
      targetPort: client
    - name: peer
      port: 2380
      targetPort: peer
---
# A majority of the members must stay available.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  labels:
    {{- $labels | nindent 4 }}
    {{- if include "tenure.managesUsers" . }}
    tenure/manages-users: "true"
    {{- end }}
spec:
  {{- /* No member runs during a restore or with `init`, so neither can stay set in a cluster that serves. */}}
  replicas: {{ if include "tenure.isSeeding" . }}0{{ else }}{{ .Values.members }}{{ end }}
  serviceName: {{ $name }}-members
  # Starts all members at once. The first one would otherwise wait for the others forever.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy | default "RollingUpdate" }}
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    {{- include "tenure.pod" (list . "") | nindent 4 }}
      # On SIGTERM the server ends streams, gives requests five seconds, and writes out the
      # remaining data.
      terminationGracePeriodSeconds: 60
      {{- if .Values.oneMemberPerNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- $labels | nindent 18 }}
      {{- end }}
      # Spreads the members evenly. With fewer machines than members, some share one and fail together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # A machine whose taint the pods do not tolerate, such as a control plane, does not count.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
      containers:
        - name: tenured
          {{- include "tenure.container" (list . dict) | nindent 10 }}
          command: ["/usr/local/bin/tenured"]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/tenure/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD_NAME).{{ $name }}-members.$(POD_NAMESPACE).svc:2379
            - --initial-advertise-peer-urls=https://$(POD_NAME).{{ $name }}-members.$(POD_NAMESPACE).svc:2380
            - --initial-cluster={{ include "tenure.members" . }}
            - --initial-cluster-token=$(POD_NAMESPACE)-{{ $name }}
            - --initial-cluster-state={{ include "tenure.clusterState" . }}
            - --initial-auth=root-certificate
            - --cert-file={{ $keyPair }}.crt
            - --key-file={{ $keyPair }}.key
            - --trusted-ca-file=/etc/tenure/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file={{ $keyPair }}.crt
            - --peer-key-file={{ $keyPair }}.key
            - --peer-trusted-ca-file=/etc/tenure/ca.crt
            - --peer-client-cert-auth=true
            # Clients' certificates come from the same authority.
            - --peer-cert-allowed-cn=tenure-member
            # The addresses of pods change.
            - --peer-skip-client-san-verification=true
            {{- with .Values.history }}
            - --auto-compaction-retention={{ . }}
            {{- end }}
            {{- if eq (toString .Values.compactWhenFull) "false" }}
            - --compact-when-full=false
            {{- end }}
            {{- range .Values.flags }}
            {{- /* `--set flags={}` gives one empty text. */}}
            {{- if toString . }}
            - {{ quote . }}
            {{- end }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: TENURE_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: client
              containerPort: 2379
            - name: peer
              containerPort: 2380
            - name: metrics
              containerPort: 2381
          # The page answers 200 once the member knows a leader and has applied everything that
          # the leader had committed.
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 3
          # The metrics port is open from the start, even while the store loads or without a quorum.
          # Restarting a member would help with neither.
          livenessProbe:
            tcpSocket:
              port: metrics
            initialDelaySeconds: 30
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - name: data
              mountPath: /var/lib/tenure
            - name: certificates
              mountPath: /etc/tenure
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: {{ .Values.certificates }}
            # For the group of the pod, which is not the files' owner.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: {{ .Values.storage.size }}
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
