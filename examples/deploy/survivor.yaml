# Saves the data of the stopped member tenure-0 as survivor.db on the claim `backups`; see
# docs/operations/recovery.md.
apiVersion: v1
kind: Pod
metadata:
  name: tenure-survivor
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    # Remove the IDs where the cluster assigns them, as OpenShift does.
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: save
      image: registry.example.org/tenure
      command: ["/usr/local/bin/tenure", "snapshot", "save", "/backups/survivor.db"]
      args: ["--data-dir=/var/lib/tenure/data"]
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {cpu: "1", memory: 2Gi}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: ["ALL"]
      volumeMounts:
        - {name: data, mountPath: /var/lib/tenure}
        - {name: backups, mountPath: /backups}
        - {name: scratch, mountPath: /tmp}
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-tenure-0
    - name: backups
      persistentVolumeClaim:
        claimName: backups
    - name: scratch
      emptyDir: {}
