# The image that `packaging/build image` has built, in your own registry. Required.
image: ""
imagePullSecrets: []

# Replaces the release's name in the names of the cluster and of all objects. It cannot be changed later.
fullnameOverride: ""

# The number of PostgreSQL nodes, from 3 to 9, each on its own Kubernetes node. Do not change it with `kubectl scale`.
# For development, 1 gives one node and one etcd member. A release cannot change from or to 1.
nodes: 3

# The role and the database whose URI is in the Secret RELEASE-app.
application:
  user: app
  database: app

# The sections of `holdfast apply`. Instead of `password_file`, a role has `passwordSecret`, the name of a Secret with
# the key `password`. If `hba` is not set, a cluster without rules gets "hostssl all all all scram-sha-256".
policy: {}
parameters: {}
roles: {}
databases: {}
# hba: []

# Each of db, proxy and etcd also accepts image, nodeSelector, tolerations, affinity, priorityClassName,
# podAnnotations, podLabels, env, volumes and volumeMounts, and these:
#   podSecurityContext, securityContext    fields that replace those of the chart; "" removes one
#   sidecars, initContainers               further containers, with the chart's securityContext as their default
#   topologySpreadConstraints              replaces the chart's list; labelSelector defaults to the component's pods
db:
  storage:
    size: 10Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  # Further sections of the agent's configuration file.
  settings: {}
  # For workload identity: an existing service account, or the annotations of the one that the chart creates.
  serviceAccountName: ""
  serviceAccountAnnotations: {}

proxy:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  # Further sections of the proxy's configuration file, such as {proxy: {pool_mode: transaction}}.
  settings: {}
  service:
    type: ClusterIP
    annotations: {}
  # Further DNS names and addresses for the proxies' certificate.
  certificateNames: []

# The proxies that run in your applications' pods, with the only roles that each may serve. Each has the Secret
# RELEASE-sidecar-NAME. They need the bundled etcd.
sidecarProxies: {}
#   web: {roles: [app]}

etcd:
  storage:
    size: 4Gi
    className: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  # An etcd of your own, instead of the three bundled members. Each Secret has the keys ca.crt, tls.crt and tls.key,
  # and also `password` if a user is named.
  external: {}
  #   endpoints: [https://etcd.example.com:2379]
  #   db: {secret: etcd-client, user: holdfast}
  #   proxy: {secret: etcd-proxy-client, user: holdfast_proxy}

# The backup repository: either `claim` or `repository`. Its key is `backup-key` in the Secret RELEASE-credentials.
backup: {}
#   claim: backups               # an existing ReadWriteMany claim
#   repository: s3://BUCKET/PREFIX
#   s3Endpoint: https://s3.eu-central-1.amazonaws.com
#   s3Region: eu-central-1
#   s3Secret: s3-access          # its key `s3-key` has the key ID and the secret key; omit it for workload identity

# The repository from which a new release is restored. It has the keys of `backup`, and these:
restore: {}
#   keySecret: pg-credentials    # a Secret with the source's `backup-key`
#   options: ["--to-time=2026-03-01 14:30:00Z"]    # of `holdfast restore`
#   settings: {s3_ca_file: /etc/s3/other.crt}      # where the source differs from db.settings.backup; "" removes one

networkPolicy:
  enabled: true
  # The peers that may connect to the proxies. The default is every pod in the namespace.
  clients:
    - podSelector: {}
  # The peers that may use the HTTP ports of the agents and the proxies, such as Prometheus.
  monitors:
    - podSelector: {}

# A PodMonitor and a PrometheusRule for the Prometheus Operator. One copy of the rules serves all clusters.
prometheus:
  podMonitor: false
  rules: false
  labels: {}

# The Jobs use the nodeSelector, the tolerations and the security contexts of db.
jobs:
  resources:
    requests: {cpu: 50m, memory: 128Mi}

clusterDomain: cluster.local
