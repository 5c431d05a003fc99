# Every value that changes a template, set to something else than its default.
image: {repository: registry.example.com/pullonce, tag: "1", pullPolicy: Always}
commonLabels: {team: infra}
podLabels: {pod: "yes"}
imagePullSecrets: [{name: login}]
config:
  hosted: {prefix: pullonce-registry.pullonce.svc, retention: [{match: "*", keep_tags: 5}]}
  builtin_upstreams: [quay.io, gcr.io]
  upstreams:
    ghcr.io: {username: robot, password_file: /etc/p2pd/credentials/ghcr}
containerd: {hostsDir: /etc/cri/conf.d/hosts, socket: ""}
warm: {keep: ["nginx:1"]}
hostPath: /data/pullonce
zoneLabel: rack
clusterDomain: example.local
nodeResolvConf: ""
agents: {ports: {registry: 6000}, config: {egress: "no"}, maxUnavailable: 1, priorityClassName: ""}
servers: {nodeSelector: {pool: servers, node-restriction.kubernetes.io/pullonce: server}, replicas: 1, storageClass: fast, storageSize: 1Gi, tolerations: [{key: infra, operator: Exists}]}
tokens: {serverSecret: own-server, agentSecret: own-agent}
startupTaint: {enabled: true, key: example.com/starting, timeout: 2m}
registryService: {enabled: true, tlsSecret: certificate}
mirrorService: {enabled: true, port: 6020}
credentialsSecret: upstreams
caBundleConfigMap: corporate-ca
proxy: {url: "http://proxy.example.com:3128", noProxy: .corp.example}
monitoring: {podMonitor: true, alerts: true, dashboard: true, labels: {release: prometheus}}
podAnnotations: {example.com/pod: "1"}
serviceAccountAnnotations: {example.com/account: "1"}
extraEnv: [{name: GOMAXPROCS, value: "4"}]
extraInitContainers: [{name: first, image: first}]
extraContainers: [{name: second, image: second}]
extraVolumes: [{name: extra, emptyDir: {}}]
extraVolumeMounts: [{name: extra, mountPath: /extra}]
podSecurityContext: {seLinuxOptions: {type: spc_t}}
securityContext: {readOnlyRootFilesystem: false}
