# A pod in which an administrator runs `tenure`; see docs/operations/kubernetes.md. Whoever may execute commands
# in it has the role root, so delete it after use.
apiVersion: v1
kind: Pod
metadata:
  name: tenure-admin
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    # Remove the IDs where the cluster assigns them, as OpenShift does.
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: admin
      image: registry.example.org/tenure
      # The image has no `sleep`. This command waits for input, and could reach no member with it.
      command: ["/usr/local/bin/tenure", "put", "unused", "-", "--endpoints=127.0.0.1:1"]
      stdin: true
      env:
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: TENURE_ENDPOINTS
          value: https://tenure-0.tenure-members.$(POD_NAMESPACE).svc,https://tenure-1.tenure-members.$(POD_NAMESPACE).svc,https://tenure-2.tenure-members.$(POD_NAMESPACE).svc
        - {name: TENURE_CACERT, value: /etc/tenure/ca.crt}
        - {name: TENURE_CERT, value: /etc/tenure/root.crt}
        - {name: TENURE_KEY, value: /etc/tenure/root.key}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {cpu: "1", memory: 512Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: ["ALL"]
      volumeMounts:
        - {name: certificates, mountPath: /etc/tenure, readOnly: true}
  volumes:
    - name: certificates
      secret:
        secretName: tenure-backup-certificates
        defaultMode: 0440
