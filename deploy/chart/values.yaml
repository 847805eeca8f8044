# docs/operations/helm-chart.md explains these values, and docs/operations/csi-volumes.md those below `driver`.

image:
  # Build it from deploy/Containerfile, and push it to a registry that your nodes reach.
  repository: torchfs
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Like [{name: my-registry}].
  pullSecrets: []

# The DNS suffix of the Kubernetes cluster.
clusterDomain: cluster.local

cluster:
  # With false, the chart installs only the driver, for the cluster in `external`.
  enabled: true
  # Data and parity shards of new files. It is fixed at the first install; `torchfs policy set` changes it later.
  erasureCode: 4+2
  # A PriorityClass above all jobs, for the metadata and storage pods that name no other.
  priorityClass: true

external:
  # The metadata nodes, like meta1:7100,meta2:7100,meta3:7100.
  meta: ""
  # A Secret with an administrator's access to that cluster.
  secretName: ""

# Names of your own Secrets. For an empty name, `helm install` generates one, and upgrades keep it.
# `helm template` cannot read the generated ones, so it fails without all three.
secrets:
  # The key `admin-secret`, with at least 32 characters.
  admin: ""
  # The key `store-secret`, with at least 32 characters.
  store: ""
  # The key `key`, which opens the status page.
  web: ""

meta:
  # Fixed at the first install.
  replicas: 3
  size: 10Gi
  # Empty for the default class.
  storageClass: ""
  # `required` permits only one metadata pod on each Kubernetes node. With `preferred`, one node may take the quorum with it.
  spread: required
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  extraArgs: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

store:
  # At least the data and parity shards of cluster.erasureCode.
  replicas: 6
  # Of each storage pod.
  size: 100Gi
  storageClass: ""
  spread: preferred
  # With true, an upgrade restarts no storage pod.
  holdUpgrade: false
  # How many storage pods a drain may stop at a time. At most the parity shards of cluster.erasureCode.
  maxUnavailable: 1
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  extraArgs: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# The status page.
web:
  enabled: true
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# Both need the Prometheus operator. Without it, Prometheus finds the pods by their annotations.
monitoring:
  podMonitor: false
  prometheusRule: false
  # The labels by which your Prometheus selects these two objects.
  labels: {}

driver:
  # A Kubernetes cluster can have only one release with the driver.
  enabled: true
  # Whether pods may define volumes of their own. Fixed at the first install.
  inlineVolumes: true
  # The kubelet's --root-dir, and not a link to it. MicroK8s has /var/snap/microk8s/common/var/lib/kubelet.
  kubeletDir: /var/lib/kubelet
  # On each node, for mounts and their caches. Choose a fast disk, and change it only while no volume is in use.
  stateDir: /var/lib/torchfs-csi
  # Of the driver's pods, the controller and the mount pods.
  priorityClassName: system-node-critical
  storageClass:
    create: true
    name: torchfs
    # This and the parameters are fixed while the class exists.
    reclaimPolicy: Delete
    # Like {path: /claims, cacheSize: 50Gi}.
    parameters: {}
    mountOptions: []
  mount:
    # The defaults of volumes, and the most that a volume may name.
    memory: 2Gi
    maxMemory: 8Gi
    cacheSize: 10Gi
    maxCacheSize: 100Gi
    # Each mount is a pod, which displaces others on a node that has no capacity for it.
    maxPerNode: 32
    # Caches leave this part of their disk free. By default, the kubelet evicts pods below 15 %.
    keepFree: 20%
    # On a busy node, a mount gets as much time as a pod that requests these processors.
    cpu: 1
    # With true, mount pods also request them, and so can displace other pods.
    reserveCpu: false
    # Keeps a drain from evicting a mount pod before the pods that use it.
    disruptionBudget: true
    # How long a mount pod that is deleted waits for the pods that use it.
    terminationGracePeriodSeconds: 3600
  node:
    resources:
      requests: {cpu: 10m, memory: 64Mi}
    nodeSelector: {kubernetes.io/os: linux}
    tolerations: [{operator: Exists}]
  controller:
    resources:
      requests: {cpu: 10m, memory: 64Mi}
    nodeSelector: {}
    tolerations: []

# S3 gateways, behind the Service RELEASE-s3 at port 9000 (docs/data/s3-gateway.md).
s3:
  enabled: false
  replicas: 2
  # Its subdirectories are the buckets.
  directory: ""
  # A Secret whose key `keys` has a line "ID SECRET [read-only]" for each access key.
  keysSecret: ""
  # A Secret whose key `token` has a long-lived token of a client, best with a scope.
  tokenSecret: ""
  # A Secret of the type kubernetes.io/tls. Without it, `insecure` must be true.
  tlsSecret: ""
  insecure: false
  # Host names of the gateway. Clients may then also use BUCKET.NAME.
  domains: []
  memory: 1Gi
  resources:
    requests: {cpu: 100m, memory: 1280Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
