# See docs/operate/kubernetes.md. Required: `image`, and either `https.existingSecret` or `plainHttp`.

# No image is published: build deploy/compose/Dockerfile, push it, and name it here with its tag or digest.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes. Changing it later needs a membership change first.
replicas: 3
# A node has its pod's name, unless it gets another here: {trimaran-1: trimaran-1b}. A pod needs a new node name, and an
# empty volume, after its node was removed from the cluster or left behind by a forced recovery. Keep the entries.
nodeNames: {}
# The number of ports from 7801 on, and so the most replicas of data shards that one node can run.
shardPorts: 16

https:
  # A Secret with tls.crt and tls.key, and with ca.crt if the CA is private. Nodes reload it when it is renewed.
  existingSecret: ""
# Serve clients without TLS, behind a service mesh or on a trusted network. Nodes always use TLS with each other.
plainHttp: false

adminKey:
  # A Secret with admin.key, which holds ID:SECRET. The nodes create that admin key if the cluster has no access keys.
  # Without it, nodes serve only `kubectl exec` and `port-forward` until the first key exists. Set it if a service mesh's
  # sidecar runs as root or as the nodes' user, because that sidecar would give the whole mesh the same access.
  existingSecret: ""

sealKey:
  # A Secret with seal.key. By default the chart creates one, and keeps it across upgrades and after an uninstall.
  # Set this if a tool renders the chart without access to the cluster, as Argo CD does.
  existingSecret: ""

storageKey:
  # A Secret with storage.key, from `trimaran encryption new-key`. Without one, messages are not encrypted on disk.
  # The chart creates none, because deleting the namespace would then destroy the only copy of the key.
  existingSecret: ""

# The issuers of the OIDC tokens that access keys can trust, by name. Each has the settings of [oidc.NAME], and may have:
#   inCluster       true for the service accounts of this Kubernetes cluster. The nodes then get a token of their own, with
#                   which they read the signing keys from the API server.
#   existingSecret  A Secret with the files that `ca`, `token_file`, `jwks_file` and `client_secret_file` name.
# For example: {k8s: {inCluster: true, issuer: "https://kubernetes.default.svc.cluster.local", audience: trimaran}}
oidc: {}

# Further node settings, named as in the configuration file: {gateways: 2, public_url: "https://queues.example.com"}.
# HTTP push is off until its addresses are allowed: {push_allow: "public,10.2.0.0/16"}.
config: {}

# Covers the preStop delay, the handover of leadership, and the requests in flight. Raise it with push_drain_ms.
terminationGracePeriodSeconds: 45

storage:
  # Kubernetes does not allow these to change after the installation. Use block storage, not NFS.
  size: 20Gi
  className: ""

# There is no CPU limit, because a throttled leader misses heartbeats. With shards, add 256Mi for each data replica of a
# node, and a core for each busy one.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Accept connections to the Raft port and the shard ports only from this release's pods.
  enabled: false

# "required" puts every node on another machine. Use "preferred" only for a trial on fewer machines.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""
podAnnotations: {}
podLabels: {}
# On OpenShift, which assigns the ids, set these three to null.
podSecurityContext:
  runAsUser: 7700
  runAsGroup: 7700
  fsGroup: 7700
clusterDomain: cluster.local

# With OnDelete, you restart each pod yourself after `trimaran cluster may-stop`.
updateStrategy: RollingUpdate
# Upgrade even though a pod is not ready, or `replicas` or `nodeNames` has changed.
skipUpgradeChecks: false
# Run idle pods instead of nodes, so that you can restore or recover their volumes with `kubectl exec`.
# Delete the pods after each change of this value: a rolling update stops at the first pod that is not ready.
maintenance: false

backup:
  enabled: false
  # s3://BUCKET/PATH, or /backups for `volume`.
  destination: ""
  # A Secret with backup.key, from `trimaran backup key`.
  keySecret: ""
  # A Secret of environment variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  envSecret: ""
  # A volume that all pods can mount at /backups: {persistentVolumeClaim: {claimName: trimaran-backups}}.
  # The claim must be ReadWriteMany. The `restricted` Pod Security Standard allows NFS only through a claim.
  volume: {}
  every: 15m
  keep: 7d
  # Between the backups, copy the latest changes every ten seconds.
  follow: true
  # The number of the pod that takes the backups.
  pod: 0
  # Every pod reserves the requests, although only one takes backups.
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}

serviceMonitor:
  enabled: false
  # A Secret with the id (`username`) and the secret (`password`) of an access key that has the role `monitor`.
  keySecret: ""
  # With HTTPS: whether to trust the ca.crt in `https.existingSecret`, and the name to expect in the certificate.
  privateCa: true
  serverName: ""  # default: SERVICE.NAMESPACE.svc
  interval: 15s
  labels: {}
