# docs/kubernetes.md is the guide to these values.

# Names begin with the name of the release, and that of the chart unless the release's contains it. Below, that is <fullname>.
nameOverride: ""
fullnameOverride: ""
# Labels for all objects, and for all pods. Selectors do not use them.
commonLabels: {}
podLabels: {}

image:
  # Nodes must be able to pull it while the farm is down.
  repository: ghcr.io/pullonce/pullonce
  # Default: the appVersion of the chart.
  tag: ""
  # Such as sha256:…. Nodes then ignore the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Keys of p2pd.yaml for all pods, see docs/configuration.md. They override what the chart derives from other values.
config:
  # The kubelet lets the disk fill to 85%. The cache then still keeps 3% of it, or 6% beside a server, so pods can be
  # evicted that much earlier. floor: 0 avoids that, but leaves no cache on a disk that is more than 80% full.
  # Warm and pinned images come on top.
  cache:
    floor: 3%
  gossip:
    forget_after: 15m
  # The well-known registries need no entry here: see builtin_upstreams.
  upstreams:
    docker.io: {}

warm:
  # Images that stay in the caches of all present and future nodes, and follow their tags. See docs/rollouts.md.
  keep: []

containerd:
  # false: you point the engines at http://127.0.0.1:<agent.ports.registry> yourself.
  setup: true
  # The directory in containerd's config_path.
  hostsDir: /etc/containerd/certs.d
  # An init container tests here that containerd reads hostsDir. "": no test, and no mount of the socket.
  socket: /run/containerd/containerd.sock

# A container in each agent's pod that pulls images into containerd, for p2pctl warm --engine. See docs/p2pengine.md.
p2pengine:
  # It gets containerd.socket, and so the rights of root on the node.
  enabled: false
  # Connects each agent to the p2pengine service of its node, which replaces this container. The nodes need the package for
  # that: see docs/fast-start.md. A node without it pulls normally, and p2pctl status names it.
  fastStart: false
  # containerd's root directory. p2pengine reads the free space there.
  storageDir: /var/lib/containerd
  resources:
    requests: {cpu: 5m, memory: 16Mi}

# Directory on each node. Agents use agent/ below it, and servers use server/.
hostPath: /var/lib/pullonce
# Label of a node that has its zone. "": no zones.
zoneLabel: topology.kubernetes.io/zone
clusterDomain: cluster.local
# p2pd resolves names with this file of the node, as containerd does. Only names that end in .svc or .svc.<clusterDomain> go to the
# cluster's DNS. "": all names go there, so pulls through the farm depend on it.
nodeResolvConf: /etc/resolv.conf

agent:
  # Ports on the node. Only peer and gossip must be open between the nodes.
  ports: {registry: 5000, admin: 5080, metrics: 5081, gossip: 5946, peer: 5947}
  # Like config, for agents only.
  config: {}
  # Measured among 1,000 members: 15 MiB and under 1% of a core when idle, and 119 MiB at most during a pull.
  # A CPU limit would slow down every pull. A memory limit also becomes GOMEMLIMIT.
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
  # At most one runs on a node. With fewer than 3, set storageClass: a pod that moves leaves its hostPath behind.
  replicas: 3
  # "": the data is below hostPath. A server then labels its node, and prefers it at the next start.
  storageClass: ""
  size: 50Gi
  ports: {registry: 5010, admin: 5090, metrics: 5091, gossip: 5956, peer: 5957}
  # Like config, for servers only.
  config: {}
  # A server also keeps the catalog in memory: 284 MiB with 100,000 tags.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  priorityClassName: system-cluster-critical
  # Required, because root on a server's node can read the server token. Use a label that no kubelet may set,
  # such as {node-restriction.kubernetes.io/pullonce: server}.
  nodeSelector: {}
  # true: do without such a label. Root on any node can then take over the farm.
  anyNode: false
  tolerations: []
  affinity: {}
  podAnnotations: {}

# Secrets with the key "token". Default names: <fullname>-server-token and <fullname>-agent-token.
tokens:
  # A Job creates the Secrets that do not exist. It runs on the nodes of the servers.
  create: true
  serverSecret: ""
  agentSecret: ""

# Give new nodes this taint. The agent removes it when it has joined the farm, or after the timeout.
startupTaint:
  enabled: false
  # The Cluster Autoscaler knows that taints with this prefix go away.
  key: startup-taint.cluster-autoscaler.kubernetes.io/pullonce
  timeout: 60s

# The Service <fullname>-registry, on port 443, for pods that push images. It needs config.hosted.prefix.
registryService:
  enabled: false
  # Port on the nodes of the servers.
  hostPort: 5443
  # A Secret of type kubernetes.io/tls. "": a certificate of the farm's own CA.
  tlsSecret: ""

# A Service whose name ends in -mirror, for engines and builders inside pods. It leads to the agent on the pod's own node. See docs/ci.md.
mirrorService:
  enabled: false
  # Port of the Service, and on the nodes. It only reads, and refuses other machines.
  port: 5020

# A Secret with credentials for upstreams. Its keys become files in /etc/p2pd/credentials, which config.upstreams can name.
credentialsSecret: ""
# A ConfigMap with CA certificates in PEM, trusted in addition to the public ones.
caBundleConfigMap: ""
# For requests to upstreams.
proxy:
  url: ""
  noProxy: ""

monitoring:
  # Both need the Prometheus Operator. podMonitor opens the metrics ports on the nodes.
  podMonitor: false
  alerts: false
  # A ConfigMap with the Grafana dashboard, and the label grafana_dashboard: "1" that Grafana's sidecar looks for.
  dashboard: false
  # Labels by which your Prometheus and Grafana select these objects.
  labels: {}

rbac:
  # false: you create the roles and their bindings. helm template shows them.
  create: true
# Overrides the defaults of all pods, for example with seLinuxOptions. The user and the group must stay 65532.
podSecurityContext: {}
# Overrides the defaults of all containers of the chart. Those that need root keep their user and capabilities.
securityContext: {}
# For the chart's init containers: prepare, setup and untaint.
initResources:
  requests: {cpu: 5m, memory: 16Mi}
# For the containers of the hooks, which make the tokens and clean up.
hookResources:
  requests: {cpu: 5m, memory: 16Mi}

# For the pods of agents and servers. extraEnv and extraVolumeMounts go to the container p2pd.
podAnnotations: {}
serviceAccountAnnotations: {}
extraEnv: []
extraInitContainers: []
extraContainers: []
extraVolumes: []
extraVolumeMounts: []
