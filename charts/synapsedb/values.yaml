# See docs/kubernetes.md. Set PostgreSQL parameters and other agent keys with `synapsedb config set`.

image:
  # Required: the repository to which you have pushed the target "node" of the Dockerfile.
  repository: ""
  # A tag or a digest; quote a numeric tag. The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. Lowering it removes the nodes of the last pods from the cluster, and retains their volumes.
replicas: 3

# Whether a node whose pod starts with an empty volume is removed and replaced automatically.
replaceLostNodes: true

auth:
  # A Secret whose key "password" is the initial password of the role synapsedb. The default is a generated Secret.
  existingSecret: ""

storage:
  size: 10Gi
  # The default is the default StorageClass. "-" selects volumes that have no class.
  className: ""

tls:
  # Rejects unencrypted connections.
  required: true
  # Makes the routers verify the servers' host names, because an outdated DNS record can lead to another pod.
  verifyServers: true
  # A Secret of type kubernetes.io/tls with the certificate that the Services present. The default is the node certificate.
  existingSecret: ""

zones:
  # Spreads the pods over zones, and sets each node's zone. Creates a ClusterRole that can read Kubernetes nodes.
  enabled: false
  label: topology.kubernetes.io/zone

backup:
  # s3://BUCKET/PREFIX. Without a store, no backups are scheduled.
  store: ""
  # The URL of an S3-compatible service. The default is Amazon S3.
  endpoint: ""
  region: us-east-1
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # A Secret whose key "key" is the encryption key. The default is no encryption.
  encryptionSecret: ""
  everyHours: 24
  keep: 7

# Creates the cluster from a backup, with the endpoint, region and Secrets above. Has no effect once the cluster exists.
restore:
  # s3://BUCKET/PREFIX/CLUSTER_ID
  from: ""
  target: latest

service:
  type: ClusterIP
  port: 5432
  annotations: {}

podDisruptionBudget:
  enabled: true

# These need the Prometheus Operator.
prometheus:
  podMonitor: false
  rules: false
  labels: {}

resources:
  requests: {cpu: 250m, memory: 512Mi}

# Must cover the drain and the shutdown checkpoint and, after a scale-down, the removal of all surplus nodes.
terminationGracePeriodSeconds: 600

clusterDomain: cluster.local
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# The default prefers a separate Kubernetes node for each pod.
affinity: {}
