# For installation instructions, see docs/kubernetes.md.

# Object names start with the release name, followed by the chart name unless the release name already contains it. The
# comments below refer to this prefix as <fullname>.
nameOverride: ""
fullnameOverride: ""
# Additional labels for all objects (commonLabels) and all pods (podLabels). They are not used in selectors.
commonLabels: {}
podLabels: {}

image:
  # Nodes must be able to pull this image while the farm is unavailable.
  repository: ghcr.io/pullonce/pullonce
  # Defaults to the chart's appVersion.
  tag: ""
  # Image digest (sha256:…). If set, it takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# p2pd.yaml settings for all pods. They override the settings that the chart generates. See docs/configuration.md.
config:
  # The kubelet lets the disk fill to 85%. Even then, the cache keeps up to 3% of the disk (6% on nodes that also run a
  # server), in addition to preloaded and pinned images, so pods may be evicted sooner. Setting floor to 0 avoids this,
  # but disables caching when the disk is more than 80% full.
  cache:
    floor: 3%
  gossip:
    forget_after: 15m
  # You do not need to list the well-known registries that are in builtin_upstreams. For Docker Hub, use the name
  # docker.io. Aliases such as registry-1.docker.io are rejected.
  upstreams:
    docker.io: {}

warm:
  # Images to keep cached on all nodes, including nodes that join later. When a tag changes, the nodes download the new
  # image. See docs/rollouts.md.
  keep: []

backup:
  # Directory on the servers' nodes, such as a network mount, to which a sidecar backs up the farm every day. If empty,
  # there are no scheduled backups. See docs/kubernetes.md.
  dir: ""

containerd:
  # Whether to configure containerd automatically. If false, configure each engine to use
  # http://127.0.0.1:<agents.ports.registry> as its mirror.
  setup: true
  # Must match the directory in containerd's config_path setting.
  hostsDir: /etc/containerd/certs.d
  # An init container uses this socket to verify that containerd reads hostsDir. If empty, the check is skipped and the
  # socket is not mounted.
  socket: /run/containerd/containerd.sock

# A sidecar in each agent pod that pulls images into containerd for p2pctl warm --engine. See docs/p2pengine.md.
p2pengine:
  # The sidecar mounts containerd.socket, which is equivalent to root access on the node.
  enabled: false
  # Connects each agent to the p2pengine service on its node instead of running the sidecar. This requires the Pullonce
  # package on the node. Nodes without the package pull images normally and are reported by p2pctl status. See
  # docs/fast-start.md.
  fastStart: false
  # containerd's root directory, which p2pengine checks for free disk space.
  storageDir: /var/lib/containerd
  resources:
    requests: {cpu: 5m, memory: 16Mi}

# Data directory on each node. Agents use the agent/ subdirectory, and servers use server/.
hostPath: /var/lib/pullonce
# Node label that identifies the zone. Set it to "" to disable zones.
zoneLabel: topology.kubernetes.io/zone
clusterDomain: cluster.local
# Resolver configuration file on the node. Like containerd, p2pd uses it for DNS lookups. Only names that end in .svc or
# .svc.<clusterDomain> are resolved by cluster DNS. If empty, all lookups use cluster DNS, so pulls through the farm
# depend on its availability.
nodeResolvConf: /etc/resolv.conf

agents:
  # Host ports. Only the peer and gossip ports need to be open between nodes.
  ports: {registry: 5000, admin: 5080, metrics: 5081, gossip: 5946, peer: 5947}
  # p2pd.yaml settings for agents only.
  config: {}
  # In a test with 1,000 mostly simulated members, an agent used 15 MiB and less than 1% of a core when idle, and at
  # most 119 MiB during a pull. Avoid a CPU limit, which slows down every pull.
  # If you set a memory limit, it is also used as GOMEMLIMIT.
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  priorityClassName: system-node-critical
  nodeSelector:
    kubernetes.io/os: linux
  tolerations:
    - operator: Exists
  affinity: {}
  podAnnotations: {}
  maxUnavailable: 10%

servers:
  # Each server needs its own node. A pod that moves to another node loses access to its hostPath data, so pins, users
  # and pushed images require either 3 replicas or storageClass. For caching alone, 1 replica is enough.
  replicas: 3
  # If empty, data is stored under hostPath. Each server then labels its node and prefers that node when it is
  # rescheduled.
  storageClass: ""
  storageSize: 50Gi
  ports: {registry: 5010, admin: 5090, metrics: 5091, gossip: 5956, peer: 5957}
  # p2pd.yaml settings for servers only.
  config: {}
  # Servers also keep the catalog in memory. In one test, 100,000 tags required 284 MiB.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  priorityClassName: system-cluster-critical
  # Required, because anyone with root access to a server's node can read the server token. Use a label that kubelets
  # cannot set, such as {node-restriction.kubernetes.io/pullonce: server}.
  nodeSelector: {}
  # Set to true to install without a restricted label. Anyone with root access to any node can then take over the farm.
  allowAnyNode: false
  tolerations: []
  affinity: {}
  podAnnotations: {}

# Secrets that store the farm's tokens under the key "token". The default names are <fullname>-server-token and
# <fullname>-agent-token.
tokens:
  # Whether to run a Job that creates any missing Secrets. The Job runs on the server nodes.
  create: true
  serverSecret: ""
  agentSecret: ""

cleanup:
  # Whether helm uninstall restores the hosts.toml files and deletes the agents' caches. Set to false if you deploy with
  # helm template and kubectl apply, which would run the cleanup whenever an agent restarts.
  enabled: true

# To delay pods until the agent is ready, enable this option and create new nodes with this taint. The agent removes the
# taint after it joins the farm, or when the timeout expires.
startupTaint:
  enabled: false
  # The Cluster Autoscaler treats taints with this prefix as temporary.
  key: startup-taint.cluster-autoscaler.kubernetes.io/pullonce
  timeout: 60s

# Creates the <fullname>-registry Service on port 443, so that pods can push images. Requires config.hosted.prefix.
registryService:
  enabled: false
  # Host port on the server nodes.
  hostPort: 5443
  # Name of a kubernetes.io/tls Secret. If empty, the servers use a certificate issued by the farm's CA.
  tlsSecret: ""

# Creates the <fullname>-mirror Service for container engines and builders that run inside pods. It routes requests to
# the agent on the pod's own node. See docs/ci.md.
mirrorService:
  enabled: false
  # Used as both the Service port and the host port. It is read-only and rejects requests from other machines.
  port: 5020

# Name of a Secret that contains upstream credentials. Its keys are mounted as files in /etc/p2pd/credentials, which you
# can reference in config.upstreams.
credentialsSecret: ""
# Name of a ConfigMap that contains PEM-encoded CA certificates to trust in addition to the public CAs.
caBundleConfigMap: ""
# HTTP proxy for requests to upstream registries.
proxy:
  url: ""
  noProxy: ""

monitoring:
  # podMonitor and alerts require the Prometheus Operator. podMonitor also opens the metrics ports on the nodes.
  podMonitor: false
  alerts: false
  # Creates a ConfigMap that contains the Grafana dashboard. Grafana's sidecar discovers it by the label
  # grafana_dashboard: "1".
  dashboard: false
  # Labels that your Prometheus and Grafana installations use to select these objects.
  labels: {}

rbac:
  # Set to false to manage roles and role bindings yourself. To see which are needed, run helm template with this value
  # set to true.
  create: true
# Overrides the default security context of all pods, for example to add seLinuxOptions. The user and group IDs must
# remain 65532.
podSecurityContext: {}
# Overrides the default security context of the chart's containers. Containers that require root keep their user and
# capabilities.
securityContext: {}
# Resources for the chart's init containers: prepare, setup and untaint.
initResources:
  requests: {cpu: 5m, memory: 16Mi}
# Resources for the hook containers, which generate the tokens and clean up after an uninstall.
hookResources:
  requests: {cpu: 5m, memory: 16Mi}

# Additional settings for agent and server pods. extraEnv and extraVolumeMounts apply to the p2pd container.
podAnnotations: {}
serviceAccountAnnotations: {}
extraEnv: []
extraInitContainers: []
extraContainers: []
extraVolumes: []
extraVolumeMounts: []
