{{/* The p2pd.yaml file for a role. */}}
{{- define "pullonce.config" -}}
{{- $ := first . }}
{{- $server := eq (last .) "server" }}
{{- $values := $server | ternary $.Values.servers $.Values.agents }}
{{- $ports := $values.ports }}
{{- $registry := dict "listen" (list (printf "127.0.0.1:%v" $ports.registry)) }}
{{- if and $server $.Values.registryService.enabled }}
{{- $_ := set $registry "listen" (append $registry.listen (printf "[::]:%v" $.Values.registryService.hostPort)) }}
{{- $files := dict "cert_file" "/etc/p2pd/tls/tls.crt" "key_file" "/etc/p2pd/tls/tls.key" }}
{{- $_ = set $registry "tls" (empty $.Values.registryService.tlsSecret | ternary (dict "mode" "farm") $files) }}
{{- end }}
{{- $config := dict
  "data_dir" "/var/lib/p2pd"
  "join" (list (printf "%s-server.%s.svc.%s:%v" (include "pullonce.fullname" $) $.Release.Namespace $.Values.clusterDomain $.Values.servers.ports.gossip))
  "trust" (dict "token_file" "/etc/p2pd/token/token")
  "cluster_domain" $.Values.clusterDomain
  "registry" $registry
  "admin" (dict "listen" (printf "127.0.0.1:%v" $ports.admin))
  "gossip" (dict "listen" (printf "[::]:%v" $ports.gossip))
  "peer" (dict "listen" (printf "[::]:%v" $ports.peer))
}}
{{- if $server }}
{{- $_ := set $config "catalog" (dict "expect" (min 3 $.Values.servers.replicas)) }}
{{- end }}
{{- if $.Values.monitoring.podMonitor }}
{{- $_ := set $config "metrics" (dict "listen" (printf "[::]:%v" $ports.metrics)) }}
{{- end }}
{{- if and $server ($.Values.warm).keep }}
{{- $_ := set $config "warm" (dict "keep" $.Values.warm.keep) }}
{{- end }}
{{- if and $server ($.Values.backup).dir }}
{{- $_ := set $config "backup" (dict "dir" $.Values.backup.dir) }}
{{- end }}
{{- if and (not $server) $.Values.p2pengine.fastStart }}
{{- $_ := set $config "fast_start" (dict "expected" "yes" "exclude" (list $.Values.image.repository)) }}
{{- end }}
{{- $config = mergeOverwrite $config (deepCopy $.Values.config) (deepCopy $values.config) }}
{{- if and (not $server) ($.Values.mirrorService).enabled }}
{{- $_ := include "pullonce.addMirrorKeys" (list $ $config.registry) }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/* The pod template for a role. */}}
{{- define "pullonce.template" -}}
{{- $ := first . }}
{{- $role := last . }}
{{- $server := eq $role "server" }}
{{- $values := $server | ternary $.Values.servers $.Values.agents }}
{{- $config := include "pullonce.config" . | fromYaml }}
{{- $claim := and $server (not (empty $.Values.servers.storageClass)) }}
{{- $setup := and (not $server) $.Values.containerd.setup }}
{{- $fastStart := and (not $server) $.Values.p2pengine.fastStart }}
{{- $engine := and (not $server) $.Values.p2pengine.enabled (not $fastStart) }}
{{- $exposed := and $server $.Values.registryService.enabled }}
{{- $backup := and $server ($config.backup).dir }}
{{- $containerd := $.Values.containerd }}
{{- /* containerd's default config_path also includes Docker's directory, whose certificates a new hosts.toml would hide. */}}
{{- $dockerCerts := and $setup (eq $containerd.hostsDir "/etc/containerd/certs.d") -}}
metadata:
  labels:
    {{- include "pullonce.podLabels" . | nindent 4 }}
  annotations:
    checksum/config: {{ toJson $config | sha256sum }}
    kubectl.kubernetes.io/default-container: p2pd
    {{- with mergeOverwrite dict ($.Values.podAnnotations | default dict) ($values.podAnnotations | default dict) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "pullonce.pod" $ | nindent 2 }}
  {{- include "pullonce.placement" . | nindent 2 }}
  {{- if $server }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: {{ $.Values.zoneLabel | default "topology.kubernetes.io/zone" }}
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- include "pullonce.selector" . | nindent 10 }}
  {{- end }}
  dnsPolicy: ClusterFirstWithHostNet
  dnsConfig:
    options: [{name: ndots, value: "1"}]
  serviceAccountName: {{ include "pullonce.fullname" $ }}-{{ $role }}
  # p2pd talks to the internet, so it gets no access to the Kubernetes API.
  automountServiceAccountToken: false
  initContainers:
    {{- if and (not $server) $.Values.startupTaint.enabled }}
    # This sidecar starts first, so that it removes the taint even if a later container fails.
    - name: untaint
      restartPolicy: Always
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.unprivileged" $ | nindent 6 }}
      {{- include "pullonce.smallResources" $ | nindent 6 }}
      command: [p2pctl, kube, untaint]
      args:
        - $(NODE)
        - {{ $.Values.startupTaint.key }}
        - --address=http://127.0.0.1:{{ $values.ports.admin }}
        - --ready-timeout={{ $.Values.startupTaint.timeout }}
      env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      volumeMounts:
        - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
    {{- end }}
    - name: prepare
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- if $claim }}
      {{- include "pullonce.unprivileged" $ | nindent 6 }}
      {{- else }}
      {{- include "pullonce.root" (list $ "CHOWN") | nindent 6 }}
      {{- end }}
      {{- include "pullonce.smallResources" $ | nindent 6 }}
      command: [p2pctl, kube, prepare, /etc/p2pd/p2pd.yaml, /run/p2pd/p2pd.yaml]
      args:
        - --node=$(NODE)
        - --join={{ include "pullonce.fullname" $ }}-server
        {{- if not (hasKey $config "zone") }}
        - --zone-label={{ $.Values.zoneLabel }}
        {{- end }}
        {{- if not $claim }}
        - --own=/var/lib/p2pd
        {{- end }}
        {{- if $fastStart }}
        - --share=/run/p2pd
        {{- end }}
        {{- if and $server (not $claim) }}
        - --move-label={{ include "pullonce.dataLabel" $ }}=$(POD)
        {{- end }}
      env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      volumeMounts:
        - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        - {name: config, mountPath: /etc/p2pd, readOnly: true}
        - {name: run, mountPath: /run/p2pd}
        - {name: data, mountPath: /var/lib/p2pd}
    {{- if $backup }}
    - name: prepare-backup
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.root" (list $ "CHOWN") | nindent 6 }}
      {{- include "pullonce.smallResources" $ | nindent 6 }}
      command: [p2pctl, kube, prepare-backup, /backup]
      volumeMounts:
        - {name: backup, mountPath: /backup}
    {{- end }}
    {{- if $setup }}
    - name: setup
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.root" (list $) | nindent 6 }}
      {{- include "pullonce.smallResources" $ | nindent 6 }}
      command: [p2pctl, setup, containerd]
      args:
        - --hosts-dir={{ $containerd.hostsDir }}{{ if $dockerCerts }}:/etc/docker/certs.d{{ end }}
        - --mirror=127.0.0.1:{{ $values.ports.registry }}
        - --upstreams={{ $config.upstreams | default dict | keys | concat (list "docker.io" (include "pullonce.hostedPrefix" $)) | compact | uniq | sortAlpha | join "," }}
        {{- /* Hosted images come only from the farm, even if containerd has a mirror for all registries. */}}
        {{- with include "pullonce.hostedPrefix" $ }}
        - --upstreams-with-url={{ . }}
        {{- end }}
        {{- range $name, $upstream := $config.upstreams }}
        {{- if ($upstream | default dict).url }}
        - --upstreams-with-url={{ $name }}
        {{- end }}
        {{- end }}
        {{- if hasKey $config "builtin_upstreams" }}
        - --builtin-upstreams={{ join "," $config.builtin_upstreams }}
        {{- end }}
        {{- if $containerd.socket }}
        - --containerd-socket=/run/containerd/{{ base $containerd.socket }}
        {{- end }}
      volumeMounts:
        - {name: hosts, mountPath: {{ $containerd.hostsDir | quote }}}
        {{- /* Setup must resolve an existing mirror as containerd does, and before the cluster's DNS is available. */}}
        {{- if $.Values.nodeResolvConf }}
        - {name: resolv-conf, mountPath: /etc/resolv.conf, readOnly: true}
        {{- end }}
        {{- if $dockerCerts }}
        - {name: docker-certs, mountPath: /etc/docker/certs.d, readOnly: true}
        {{- end }}
        {{- if $containerd.socket }}
        - {name: containerd, mountPath: /run/containerd, readOnly: true}
        {{- end }}
    {{- end }}
    {{- range $.Values.extraInitContainers }}
    - {{ toJson . }}
    {{- end }}
  containers:
    - name: p2pd
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.unprivileged" $ | nindent 6 }}
      resources: {{ toJson $values.resources }}
      env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: P2PD_CONFIG, value: /run/p2pd/p2pd.yaml}
        # Tie the name to the data directory, because the node gets a new identity if its name changes.
        {{- if $claim }}
        - {name: P2PD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- else }}
        - {name: P2PD_NAME, value: "$(NODE){{ if $server }}-server{{ end }}"}
        {{- end }}
        {{- if $setup }}
        - {name: P2PCTL_HOSTS_DIR, value: {{ $containerd.hostsDir | quote }}}
        {{- end }}
        {{- if and $server (include "pullonce.onAnyNode" $) }}
        - {name: PULLONCE_ON_ANY_NODE, value: "true"}
        {{- end }}
        {{- if $.Values.caBundleConfigMap }}
        - {name: SSL_CERT_DIR, value: /etc/p2pd/ca}
        {{- end }}
        {{- with $.Values.proxy.url }}
        - {name: HTTPS_PROXY, value: {{ quote . }}}
        - {name: HTTP_PROXY, value: {{ quote . }}}
        - {name: NO_PROXY, value: {{ quote $.Values.proxy.noProxy }}}
        {{- end }}
        {{- $ownLimit := false }}
        {{- range $.Values.extraEnv }}
        {{- $ownLimit = or $ownLimit (eq .name "GOMEMLIMIT") }}
        - {{ toJson . }}
        {{- end }}
        {{- if not $ownLimit }}
        # p2pd's 48 MiB heap ballast counts toward GOMEMLIMIT but not toward the container's memory usage, which leaves
        # some headroom.
        - {name: GOMEMLIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: "1"}}}
        {{- end }}
      # These are host ports, so the scheduler places at most one pod of each role on a node.
      ports:
        - {name: registry, containerPort: {{ $values.ports.registry }}}
        - {name: admin, containerPort: {{ $values.ports.admin }}}
        - {name: gossip, containerPort: {{ $values.ports.gossip }}}
        - {name: peer, containerPort: {{ $values.ports.peer }}}
        {{- if $.Values.monitoring.podMonitor }}
        - {name: metrics, containerPort: {{ $values.ports.metrics }}}
        {{- end }}
        {{- if $exposed }}
        - {name: https, containerPort: {{ $.Values.registryService.hostPort }}}
        {{- end }}
      startupProbe:
        httpGet: {host: 127.0.0.1, port: registry, path: /livez}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 300
      # containerd waits for an unresponsive mirror, but skips a mirror that refuses connections.
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: registry, path: /livez}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 4
        terminationGracePeriodSeconds: 2
      readinessProbe:
        httpGet: {host: 127.0.0.1, port: admin, path: /readyz}
        periodSeconds: 2
        timeoutSeconds: 5
      volumeMounts:
        - {name: data, mountPath: /var/lib/p2pd}
        - {name: run, mountPath: /run/p2pd}
        - {name: tmp, mountPath: /tmp}
        - {name: token, mountPath: /etc/p2pd/token, readOnly: true}
        {{- if $.Values.nodeResolvConf }}
        - {name: resolv-conf, mountPath: /etc/resolv.conf, readOnly: true}
        {{- end }}
        {{- if $setup }}
        - {name: hosts, mountPath: {{ $containerd.hostsDir | quote }}, readOnly: true}
        {{- end }}
        {{- if $.Values.credentialsSecret }}
        - {name: credentials, mountPath: /etc/p2pd/credentials, readOnly: true}
        {{- end }}
        {{- if $.Values.caBundleConfigMap }}
        - {name: ca, mountPath: /etc/p2pd/ca, readOnly: true}
        {{- end }}
        {{- if and $exposed $.Values.registryService.tlsSecret }}
        - {name: tls, mountPath: /etc/p2pd/tls, readOnly: true}
        {{- end }}
        {{- range $.Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
    {{- if $engine }}
    - name: p2pengine
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.root" (list $) | nindent 6 }}
      resources: {{ toJson $.Values.p2pengine.resources }}
      command: [p2pengine]
      args:
        - --node-user=65532
        - --engine-socket=/run/containerd/{{ $containerd.socket | required "p2pengine needs containerd.socket to be set to the path of containerd's socket" | base }}
        - --hosts-dir={{ $containerd.hostsDir }}
        - --storage-dir=/storage
      # Without mount propagation, this container would keep the file systems of terminated pods mounted.
      volumeMounts:
        - {name: run, mountPath: /run/p2pd, readOnly: true}
        - {name: containerd, mountPath: /run/containerd, readOnly: true, mountPropagation: HostToContainer}
        - {name: hosts, mountPath: {{ $containerd.hostsDir | quote }}, readOnly: true}
        - {name: storage, mountPath: /storage, readOnly: true, mountPropagation: HostToContainer}
    {{- end }}
    {{- if $backup }}
    # Only this container mounts the backups, so that a compromised p2pd cannot delete them.
    - name: backup
      {{- include "pullonce.container" $ | nindent 6 }}
      {{- include "pullonce.unprivileged" $ | nindent 6 }}
      {{- include "pullonce.smallResources" $ | nindent 6 }}
      command: [p2pctl, backup, /backup, --every=24h]
      volumeMounts:
        - {name: run, mountPath: /run/p2pd, readOnly: true}
        - {name: backup, mountPath: /backup}
    {{- end }}
    {{- range $.Values.extraContainers }}
    - {{ toJson . }}
    {{- end }}
  volumes:
    {{- if $fastStart }}
    # The node's p2pengine service finds the agent's socket here.
    - {name: run, hostPath: {path: /run/p2pd, type: DirectoryOrCreate}}
    {{- else }}
    - {name: run, emptyDir: {}}
    {{- end }}
    - {name: tmp, emptyDir: {}}
    - {name: config, configMap: {name: {{ include "pullonce.fullname" $ }}-{{ $role }}}}
    - {name: token, secret: {secretName: {{ include "pullonce.tokenSecret" . | quote }}, defaultMode: 288}} # 0440
    - name: account
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - configMap: {name: kube-root-ca.crt}
          - downwardAPI:
              items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]
    {{- with $.Values.nodeResolvConf }}
    - {name: resolv-conf, hostPath: {path: {{ quote . }}, type: File}}
    {{- end }}
    {{- if not $claim }}
    - {name: data, hostPath: {path: {{ printf "%s/%s" $.Values.hostPath $role | quote }}, type: DirectoryOrCreate}}
    {{- end }}
    {{- if $backup }}
    - {name: backup, hostPath: {path: {{ quote $backup }}, type: DirectoryOrCreate}}
    {{- end }}
    {{- if $engine }}
    - {name: storage, hostPath: {path: {{ $.Values.p2pengine.storageDir | quote }}, type: DirectoryOrCreate}}
    {{- end }}
    {{- if or $setup $engine }}
    - {name: hosts, hostPath: {path: {{ $containerd.hostsDir | quote }}, type: DirectoryOrCreate}}
    {{- end }}
    {{- if $dockerCerts }}
    - {name: docker-certs, hostPath: {path: /etc/docker/certs.d, type: DirectoryOrCreate}}
    {{- end }}
    {{- if and (or $setup $engine) $containerd.socket }}
    # Mount the directory instead of the socket. Otherwise, an incorrect path would block all containers, including the
    # container that removes the startup taint.
    - {name: containerd, hostPath: {path: {{ dir $containerd.socket | quote }}, type: DirectoryOrCreate}}
    {{- end }}
    {{- with $.Values.credentialsSecret }}
    - {name: credentials, secret: {secretName: {{ quote . }}, defaultMode: 288}}
    {{- end }}
    {{- with $.Values.caBundleConfigMap }}
    - {name: ca, configMap: {name: {{ quote . }}}}
    {{- end }}
    {{- if and $exposed $.Values.registryService.tlsSecret }}
    - {name: tls, secret: {secretName: {{ quote $.Values.registryService.tlsSecret }}, defaultMode: 288}}
    {{- end }}
    {{- range $.Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
