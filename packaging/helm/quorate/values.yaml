# Number of nodes. Read "Scaling" in docs/operations/kubernetes.md before lowering it.
replicas: 3

# A new cluster serves nothing until this many nodes have joined (at most `replicas`).
# Set it to the initial number of replicas. Changing it restarts the pods.
expect: 3

image:
  # Push the release's image to your registry.
  repository: localhost/quorate
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# How nodes find each other: `kubernetes` lists EndpointSlices through the API server;
# `dns` resolves the headless Service and needs no RBAC rules.
discovery: kubernetes
clusterDomain: cluster.local

# The cluster password authenticates nodes to each other. If neither value is set, one is
# generated at install time and kept across upgrades. Tools that render the chart without
# access to the cluster, such as `helm template`, must set one of the two. To change it, see
# "Changing the password" in docs/operations/kubernetes.md.
password: ""
# Name of a Secret with the key `password`.
existingSecret: ""

# Opens port 5432 for PostgreSQL's drivers, which send SQLite's SQL. See docs/guide/postgres.md.
postgres: false

# The ports for clients use TLS. By default, a certificate for ten years is generated at install
# time and kept across upgrades; clients trust `ca.crt` in the Secret RELEASE-certificate. To use your
# own, name a kubernetes.io/tls Secret. Tools such as `helm template` must do so, because they would
# generate another each time. The certificate needs the names by which clients know the Service, such
# as `db` and `db.default.svc`, and none for the pods.
tlsSecret: ""
# Turns TLS off unless `tlsSecret` is set, for example inside a service mesh. Tokens and data then
# cross the pod network unencrypted.
allowPlaintext: false

# Seconds for which a terminating pod keeps serving, until the Service has stopped sending it new
# connections. At most 30.
shutdownDelay: 5

persistence:
  size: 10Gi
  # Empty selects the default storage class.
  storageClass: ""

backup:
  # s3://BUCKET/PREFIX enables continuous backup.
  to: ""
  # Public keys from age-keygen, to which the backup is encrypted. To change them later, run
  # `quorate backups recipients` too.
  recipients: []
  # How far back every point in time stays restorable.
  retention: 7d
  # Name of a Secret with AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, for other stores
  # than S3, AWS_ENDPOINT_URL.
  credentialsSecret: ""

serviceMonitor:
  # Requires the Prometheus operator.
  enabled: false
  labels: {}
  # Name of a Secret whose key `token` is a token of a user with the role `monitor`.
  tokenSecret: ""
  # The operator's TLS settings, such as `ca` and `serverName`. Needed only with `tlsSecret`.
  tlsConfig: {}

networkPolicy:
  # Admits only this release's pods to the replication port.
  enabled: false
  # NetworkPolicy peers that may use the ports for clients, including Prometheus. Empty admits all.
  clients: []

serviceAccount:
  # For example, the IAM role with which the pods write backups.
  annotations: {}
podAnnotations: {}
podLabels: {}

# Additional environment variables; see `quorate start --help`.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# A node sizes its memory budget by `limits.memory`, or else by the machine's memory.
resources:
  requests: { cpu: 250m, memory: 512Mi }
nodeSelector: {}
tolerations: []
# Replaces the default preference for one pod per Kubernetes node.
affinity: {}
# Replaces the default preference for an even spread across zones.
topologySpreadConstraints: []
