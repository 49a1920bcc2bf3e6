# Runs a cluster of three members on Kubernetes, with TLS and authentication. docs/operations/kubernetes.md says
# how to make the certificates, and how to restart, add and replace members. Set the image and the size
# of the volumes here and in kubernetes-init.yaml. Then create the cluster, once:
#
#   kubectl create -f kubernetes-init.yaml
#   kubectl wait --for=condition=complete --timeout=5m job/tenure-init
#   kubectl delete job tenure-init
#   kubectl apply -f kubernetes.yaml
#
# Applying a change restarts no member. Never change `replicas` alone.
apiVersion: v1
kind: Service
metadata:
  name: tenure
  labels: &labels
    app.kubernetes.io/name: tenure
spec:
  selector: *labels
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
  name: tenure-members
  labels: &labels
    app.kubernetes.io/name: tenure
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: client
      port: 2379
      targetPort: client
    - name: peer
      port: 2380
      targetPort: peer
---
# Two of the three members must stay available.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tenure
  labels: &labels
    app.kubernetes.io/name: tenure
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tenure
  labels: &labels
    app.kubernetes.io/name: tenure
spec:
  replicas: 3
  serviceName: tenure-members
  # Starts all members at once. The first one would otherwise wait for the others forever.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods would stop a member although another one is down.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      # On SIGTERM the server ends streams, gives requests five seconds, and writes out the
      # remaining data.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      # The server would take the variables of a service, such as TENURE_PORT, for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # With three machines or more, enable this. It never puts two members on one machine.
      # affinity:
      #   podAntiAffinity:
      #     requiredDuringSchedulingIgnoredDuringExecution:
      #       - topologyKey: kubernetes.io/hostname
      #         labelSelector:
      #           matchLabels: *labels
      # Spreads the members evenly. With fewer machines than members, some share one and fail together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # A machine whose taint the pods do not tolerate, such as a control plane, does not count.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: *labels
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      containers:
        - name: tenured
          image: registry.example.org/tenure:0.9.0
          command: ["/usr/local/bin/tenured"]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/tenure/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD_NAME).tenure-members.$(POD_NAMESPACE).svc:2379
            - --initial-advertise-peer-urls=https://$(POD_NAME).tenure-members.$(POD_NAMESPACE).svc:2380
            - --initial-cluster=tenure-0=https://tenure-0.tenure-members.$(POD_NAMESPACE).svc:2380,tenure-1=https://tenure-1.tenure-members.$(POD_NAMESPACE).svc:2380,tenure-2=https://tenure-2.tenure-members.$(POD_NAMESPACE).svc:2380
            - --initial-cluster-token=$(POD_NAMESPACE)-tenure
            - --initial-cluster-state=wait
            - --initial-auth=root-certificate
            - --cert-file=/etc/tenure/$(POD_NAME).crt
            - --key-file=/etc/tenure/$(POD_NAME).key
            - --trusted-ca-file=/etc/tenure/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file=/etc/tenure/$(POD_NAME).crt
            - --peer-key-file=/etc/tenure/$(POD_NAME).key
            - --peer-trusted-ca-file=/etc/tenure/ca.crt
            - --peer-client-cert-auth=true
            # Clients' certificates come from the same authority.
            - --peer-cert-allowed-cn=tenure-member
            # The addresses of pods change.
            - --peer-skip-client-san-verification=true
            # Otherwise the history grows until the quota is used up.
            - --auto-compaction-retention=24h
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
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/tenure
            - name: certificates
              mountPath: /etc/tenure
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: tenure-certificates
            # For the group of the pod, which is not the files' owner.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 16Gi
