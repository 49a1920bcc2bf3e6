# An application with one leader and one standby; see docs/operations/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: app
spec:
  selector: {app: app}
  ports:
    - {port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: app
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: app}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 2
  selector:
    matchLabels: {app: app}
  template:
    metadata:
      labels: {app: app}
    spec:
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        # Remove the IDs where the cluster assigns them, as OpenShift does.
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: app
          image: registry.example.org/app
          # Every pod passes the connections to its port 8000 on to the leader's port 8080.
          command: ["tenure", "elect", "app", "--forward=0.0.0.0:8000", "--port=8080", "--check=http:/", "--"]
          # Your program goes here. This one serves the name of its pod.
          args: ["sh", "-c", "hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - {name: TENURE_ENDPOINTS, value: "https://tenure-members.$(POD_NAMESPACE).svc:2379"}
            - {name: TENURE_CACERT, value: /etc/tenure/ca.crt}
            - {name: TENURE_CERT, value: /etc/tenure/app.crt}
            - {name: TENURE_KEY, value: /etc/tenure/app.key}
          ports:
            - {name: http, containerPort: 8000}
          # A pod listens once it is a candidate. An HTTP probe would test the leader instead of this pod.
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {cpu: "1", memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: certificates, mountPath: /etc/tenure, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: certificates
          secret:
            secretName: app-certificates
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
