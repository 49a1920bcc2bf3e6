# Users, each with its grants in the words of `tenure grant`. A pod applies them at every upgrade, and
# deletes a user that you remove here. With --reuse-values, set it to false instead, because Helm ignores
# null there. The chart never changes a user that was made by hand. For example:
#   users:
#     app: [election app, lock jobs/, keys /config/ --read]
#     oncall: [role tenure:operator, lock jobs/]
users: null
# Makes a CA, the secrets `certificates` and `backup.certificates`, and a secret USER-certificates for
# each user. `helm template` cannot keep a CA, so this is refused there.
createCertificates: false
# Change this number to renew those certificates, which are valid for five years.
certificateRevision: 1
# Precedes the names of the users' secrets, so that two releases can share a namespace.
userSecretPrefix: ""

# Prefix of the objects' names; the release's name if it is empty. Set it if this chart is a dependency
# of another one. It cannot be changed later.
fullnameOverride: ""

# Number of members, normally 1, 3 or 5. To change it later, follow docs/operations/kubernetes.md.
members: 3
# With `wait`, members without data wait for their cluster, which `helm install` creates once. With
# `existing`, they exit instead. With `new`, they may found one, until the first `helm upgrade`.
clusterState: wait
# Creates the cluster under `helm template`, as docs/operations/kubernetes.md describes. No member runs while
# this is set.
init: false

# With `RollingUpdate`, an upgrade restarts the members, and is refused while one is not ready.
# With `OnDelete`, you restart them as docs/operations/kubernetes.md describes. Choose that for Argo CD and
# other users of `helm template`, under which the chart cannot see the members.
updateStrategy: RollingUpdate
# Allows one upgrade although a member is not ready. The refusal names the number to set.
repairRevision: 0

# Never puts two members on one machine, where they would fail together. It needs a machine for each
# member. Otherwise, the members are spread evenly over the machines that exist.
oneMemberPerNode: false
# For all pods, also those of Jobs, in the format of a pod's fields.
nodeSelector: {}
tolerations: []
podLabels: {}
priorityClassName: ""
# It must exist before the installation.
serviceAccountName: ""
# Where the cluster assigns the three IDs, as OpenShift does, set them to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# History to keep, for `tenure undo` and watches.
# 0 keeps all of it, for clients that compact by themselves.
history: 24h
# Compacts the oldest history early if it would fill the quota (2 GiB by default), so that writes
# continue.
compactWhenFull: true

image: registry.example.org/tenure
# A tag or a digest (sha256:...); the version of the chart if it is empty. Quote a tag such as 1.10.
tag: ""
# Secrets for a private registry, such as [{name: registry-login}].
imagePullSecrets: []

# Secret with the members' certificates; NOTES.txt says how to make it by hand.
certificates: tenure-certificates
# With `kubernetes`, all secrets instead have tls.crt, tls.key and ca.crt, as
# cert-manager writes them.
certificateFormat: tenure

storage:
  size: 16Gi
  # The default class if it is empty.
  class: ""

# For members and Jobs. A quota must leave room for two more pods beside the members. If it covers CPU limits,
# or a limit range has a default below the request, also set limits.cpu.
resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 2Gi
# For the pod that applies `users`, and then idles. If empty, it requests 10m and 32Mi, with the limits above.
setupResources: {}

# Further flags of tenured, such as --quota-backend-bytes=8GiB or --max-feature-level=10. They
# override those of the chart, and can refer to `env` as $(NAME).
flags: []
# Further environment variables of tenured, in the format of a container's `env`.
env: []

# Annotations of the StatefulSet, of all pods, and of the service for clients.
annotations: {}
podAnnotations: {}
serviceAnnotations: {}

podMonitor:
  # Lets the Prometheus Operator, which must be installed, scrape the members.
  enabled: false
  # Labels by which your Prometheus selects monitors, such as {release: kube-prometheus-stack}.
  labels: {}
  interval: 15s

backup:
  # Schedule of a CronJob, such as "@hourly". There are no backups if it is empty.
  schedule: ""
  # Number of backups to keep on the claim.
  keep: 48
  # An existing PersistentVolumeClaim for the backups. It outlives the release. Optional with `copy`.
  claim: ""
  # Copies each backup out of the cluster; docs/operations/recovery.md has an example.
  copy:
    # An image with /bin/sh and the programs of this command and of `restore.command`.
    image: ""
    # A shell command, which gets the backup as its input, and its path as $1.
    command: ""
    # A secret whose keys become environment variables of both commands.
    secret: ""
  # Secret with ca.crt, root.crt and root.key, for the pod that applies `users`. Backups use it too, unless
  # a user has the grant `role tenure:backup`; a new installation with createCertificates adds such a user.
  certificates: tenure-backup-certificates

restore:
  # A backup on `backup.claim` to restore onto the first member's volume. No member runs while this
  # is set. Follow docs/operations/recovery.md.
  file: ""
  # A shell command that fetches the backup instead, in `backup.copy.image`. It must write the file $1,
  # which is /backups/ followed by `file`.
  command: ""
  # The ID of a lost cluster other than the backup's, whose members must stop if they return. Quote it.
  replaces: ""
  # The backup's cluster still runs, and this is a copy that must never stop its members.
  rehearsal: false
