# The guide is docs/guides/kubernetes.md.

# The name of the objects, called NAME below. The default is the release's name. Do not change it
# after the installation: the volumes are named after it.
fullnameOverride: ""

# Required: the image that you have pushed, with its tag.
image: ""
imagePullSecrets: []

# Add or remove the members before you change this for a running cluster.
replicas: 3
# Set this to `existing` once all pods are ready. Otherwise the loss of all volumes creates a new,
# empty cluster.
initialClusterState: new
# How long old revisions are kept. "0" keeps them until a client compacts.
autoCompactionRetention: 8h
# Keeps the cluster version at this number during an upgrade. 0 lets it rise.
holdClusterVersion: 0
# Further flags of `kvraft etcd`, and further variables.
extraArgs: []
extraEnv: []

# A request above its limit is lowered to the limit, also for the backup.
resources:
  requests: {cpu: 250m, memory: 512Mi}
# Kubernetes rejects a later change of these.
storage:
  size: 10Gi
  className: ""
nodeSelector: {}
tolerations: []
# Replaces the preference for one server per node.
affinity: {}
# Lets node drains evict only one server at a time.
disruptionBudget: true
# An existing service account for all pods, such as one that has access to the bucket.
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
# Omits the user and group 2379, for a platform that assigns a user and an fsGroup itself.
omitUserIds: false

tls:
  # A Secret with tls.crt, tls.key and ca.crt. Enables TLS for clients and peers.
  secretName: ""
  # The common name of that certificate; no other may connect as a peer. The default is NAME.
  commonName: ""
  # Requires clients to present a certificate from the same CA.
  clientCertAuth: false

rootPassword:
  # A Secret with the key `password`. A new or restored cluster without authentication enables it
  # with this password, and the backup logs in with it.
  secretName: ""

audit:
  # `stdout`, or a file on the volume, such as /var/lib/kvraft/audit.log. Enables the audit log.
  log: ""
  # Prefixes whose reads and watches are logged too.
  reads: []
  # While the log is blocked, the servers reject audited requests. `false` drops lines instead.
  # strict: true

# Admits only the servers to the peer port. Your network plugin must enforce NetworkPolicies.
networkPolicy:
  # The sources that may reach the other ports, as in a policy's `from`. The default is all.
  clients: []
  disabled: false

s3:
  # A Secret with the AWS_ variables for backups and restores.
  secretName: ""

backup:
  # s3://BUCKET/PREFIX. Enables the continuous backup.
  location: ""
  keep: 168h
  baseEvery: 24h
  # With tls.clientCertAuth: a Secret with the backup's tls.crt and tls.key.
  tlsSecretName: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}

restore:
  # s3://BUCKET/PREFIX or s3://BUCKET/FILE. It is restored only if all volumes are empty.
  location: ""
  # A time such as "2026-12-20T14:05:00Z", or a revision. The default is the newest state.
  at: ""
  revision: 0

# These objects need the Prometheus Operator.
monitoring:
  podMonitor: false
  # The contents of alerts.yml, for a PrometheusRule: use --set-file.
  rules: ""
  # The labels by which your Prometheus selects both.
  labels: {}
