# Creates the cluster of kubernetes.yaml, whose first lines say how. Never apply this file with every
# deployment: after a loss of all data, it would create an empty cluster.
# The first member's claim, which the StatefulSet finds by its name. It must outlive the Job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-tenure-0
  labels:
    app.kubernetes.io/name: tenure
    app.kubernetes.io/instance: tenure
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
spec:
  accessModes: ["ReadWriteOnce"]
  resources:
    requests:
      storage: 16Gi
---
# Runs once. It fails without a change if the volume has a member's data.
apiVersion: batch/v1
kind: Job
metadata:
  name: tenure-init
  # Not the members' labels, by which the services and the disruption budget select pods.
  labels:
    app.kubernetes.io/name: tenure-init
    app.kubernetes.io/instance: tenure
spec:
  # A second attempt would find the files of the first, and its error would hide the cause.
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tenure-init
        app.kubernetes.io/instance: tenure
        # With a mesh's sidecar, the Job would never end.
        sidecar.istio.io/inject: "false"
      annotations:
        linkerd.io/inject: disabled
    spec:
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
        - name: init
          image: registry.example.org/tenure:0.9.0
          command: ["/usr/local/bin/tenure", "init"]
          args: ["--auth", "--data-dir=/var/lib/tenure/data"]
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/tenure
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-tenure-0
