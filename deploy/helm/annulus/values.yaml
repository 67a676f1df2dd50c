image:
  # Required. No public image exists: build deploy/container/Dockerfile and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# One pod per entry: pod 0 has the first ID. Never reorder the list or reuse an ID.
# Changing it does not change Raft membership; see docs/operations/deploy.md.
serverIds: [1, 2, 3]

# The pods of servers and data nodes that an upgrade may delete, because they have left the cluster or their ring.
acceptRemoval: []

# OnDelete: an upgrade restarts no server until you run deploy/helm/roll.
# RollingUpdate: Kubernetes restarts the servers, and may stop one while another is down.
updateStrategy: OnDelete

# Key-value nodes or Redis servers, by ring name. Only `zones` is required; the examples show the defaults.
# They share image, imagePullSecrets, tls.mode, insecure, log, podSecurityContext, clusterDomain,
# listenAddress and podMonitor with the servers.
rings: {}
#  users:
#    # Pods per zone. To lower a count, drain the nodes and list them in acceptRemoval.
#    zones: {us-east-1a: 2, us-east-1b: 2, us-east-1c: 2}
#    # The label of Kubernetes nodes whose values are the zones above.
#    zoneLabel: topology.kubernetes.io/zone
#    # A Secret with ca.crt, and POD.crt and POD.key for each pod. Required with tls.secretName.
#    tlsSecretName: ""
#    # Each pod asks to join the ring. Under TLS this needs operatorSecretName.
#    join: false
#    # A Secret with tls.crt and tls.key for the `operator` role, limited to this ring.
#    operatorSecretName: ""
#    # The time a stopping node has to hand its slots over. Kubernetes kills it 10 s later.
#    stopTimeoutSeconds: 20
#    # The time a restart may take. A store conversion takes longer; see docs/operations/upgrade.md.
#    restartWindow: 2m
#    # More flags of `annulus kv serve`, such as --throttle=50MB or --memory=2GiB.
#    extraArgs: []
#    # Kubernetes does not allow changing these after installation.
#    persistence: {size: 8Gi, storageClass: ""}
#    # Request at least 1.5 times --memory, which is 256MiB by default.
#    resources: {requests: {cpu: 250m, memory: 512Mi}}
#    # required: one pod of the ring per Kubernetes node.
#    antiAffinity: preferred
#    nodeSelector: {}
#    tolerations: []
#    priorityClassName: ""
#    podAnnotations: {}
#  cache:
#    # With `redis`, each pod runs a Redis server and its agent, `annulus redis serve`. This needs Kubernetes 1.29.
#    # The settings above apply to the agent, with three other defaults.
#    zones: {us-east-1a: 1, us-east-1b: 1, us-east-1c: 1}
#    # Under TLS this needs operatorSecretName, or `annulus ring self-service cache on`.
#    join: true
#    persistence: {size: 1Gi, storageClass: ""}
#    resources: {requests: {cpu: 100m, memory: 128Mi}}
#    # Redis then accepts only TLS, with the pod's certificate. If you set this on a running ring,
#    # the new gateways reach each server only after its restart. Gateways require it unless insecureSecrets is true.
#    tlsSecretName: ""
#    redis:
#      # Required. A Secret whose `password` has only letters, digits and ._~-
#      passwordSecretName: ""
#      # An image with `sh` and `redis-server`.
#      image: docker.io/library/redis:8
#      maxMemory: 256mb
#      # This one evicts only keys with a TTL; see docs/redis/guide.md.
#      maxMemoryPolicy: volatile-lru
#      # With rf 1, keep the entries across restarts, in an append-only file on the agent's volume.
#      # Each write then waits for the disk. Make persistence.size at least four times maxMemory.
#      keepOnRestart: false
#      # More arguments of redis-server, such as [--io-threads, "2"].
#      extraArgs: []
#      # Request about twice maxMemory.
#      resources: {requests: {cpu: 250m, memory: 512Mi}}
#    gateway:
#      # 0 leaves the gateway out.
#      replicas: 2
#      # A Secret with ca.crt, tls.crt and tls.key for the `client` role. Required with tls.secretName.
#      tlsSecretName: ""
#      # A Secret with tls.crt and tls.key for the gateway's Service name. Required unless insecureSecrets is true.
#      listenSecretName: ""
#      # A Secret with the applications' `password`. Empty selects redis.passwordSecretName.
#      passwordSecretName: ""
#      # Refuse a script's use of any key that it has not declared.
#      strictScripts: true
#      # Refuse a transaction or RENAME across slots, which would not be atomic.
#      strictMulti: true
#      strictRename: true
#      # More flags of `annulus redis proxy`, such as --near-cache=100ms.
#      extraArgs: []
#      # A gateway uses one core, and buffers up to --max-buffers, which is 512MiB by default.
#      resources: {requests: {cpu: 250m, memory: 640Mi}}
#      nodeSelector: {}
#      tolerations: []
#      priorityClassName: ""
#      podAnnotations: {}

# The movers of external rings, by ring name. The example shows the defaults. Set `tables` for PostgreSQL, `exec` for
# your own program, or neither for nodes that use annulus-shard. Movers share image, imagePullSecrets, log,
# podSecurityContext, clusterDomain, listenAddress and podMonitor with the servers.
movers: {}
#  shards:
#    # The text of the tables file, as from --set-file movers.shards.tables=tables.toml.
#    # With a password_file, it needs a tls.mode unless insecureSecrets is true.
#    tables: ""
#    # Your program and its arguments, such as [python3, /opt/mover.py].
#    exec: []
#    # An image that adds your program to the Annulus image, with its tag. Empty selects the servers' image.
#    image: ""
#    # A Secret with the stores' credentials. Its keys become files in /etc/annulus/mover, beside the tables file.
#    secretName: ""
#    # A Secret with ca.crt, tls.crt and tls.key for the `operator` role, limited to this ring. Required with tls.secretName.
#    tlsSecretName: ""
#    replicas: 2
#    # Test the stores' ports, so that an alert fires when a store dies; see docs/external/operate.md.
#    probeStores: true
#    # More flags of the mover, such as --lease=20s. Kubernetes kills a stopping mover after 35 s.
#    extraArgs: []
#    resources: {requests: {cpu: 250m, memory: 256Mi}}
#    nodeSelector: {}
#    tolerations: []
#    priorityClassName: ""
#    podAnnotations: {}

tls:
  # A Secret with ca.crt, tls.crt and tls.key for the `server` role. Required unless `insecure` is true.
  secretName: ""
  # accept and prefer also admit plaintext, for moving a running cluster to TLS.
  mode: require
# Run without TLS. Every pod that can reach the servers then has full access.
insecure: false
# Let passwords cross the network in plaintext, or go to an unverified PostgreSQL server. `insecure` does not imply this.
insecureSecrets: false

# Tables of the server's configuration file, such as `raft: {election_timeout_ms: 1000}`.
# It also takes the key `insecure_json: true`, which lets servers without TLS answer JSON over HTTP.
config: {}

log:
  # The value of ANNULUS_LOG. Empty selects `info` for the server.
  filter: ""
  # text or json.
  format: json

# Kubernetes does not allow changing these after installation.
persistence:
  size: 8Gi
  # Empty selects the default class.
  storageClass: ""

# A CPU limit would delay Raft heartbeats.
resources:
  requests:
    cpu: 250m
    memory: 512Mi

# required: one server per Kubernetes node. preferred: servers may share a node.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

clusterDomain: cluster.local
# Use "[::]" on an IPv6 cluster.
listenAddress: 0.0.0.0

# Needs the Prometheus Operator.
podMonitor:
  enabled: false
  labels: {}
