{{- if include "pullonce.cleanupEnabled" $ }}
# After an uninstall, this DaemonSet removes what the agents have left on the nodes.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "pullonce.metadata" (list $ "clean") | nindent 2 }}
  {{- include "pullonce.hook" (list "post-delete" 0) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "pullonce.selector" (list $ "clean") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "pullonce.podLabels" (list $ "clean") | nindent 8 }}
    spec:
      {{- include "pullonce.pod" $ | nindent 6 }}
      {{- include "pullonce.placement" (list $ "agent") | nindent 6 }}
      automountServiceAccountToken: false
      initContainers:
        - name: cache
          {{- include "pullonce.container" $ | nindent 10 }}
          {{- include "pullonce.root" (list $ "DAC_OVERRIDE") | nindent 10 }}
          resources: {{ toJson .Values.hookResources }}
          command: [p2pctl, kube, clean, /data/agent]
          volumeMounts:
            - {name: data, mountPath: /data}
        {{- if .Values.containerd.setup }}
        - name: undo
          {{- include "pullonce.container" $ | nindent 10 }}
          {{- include "pullonce.root" (list $) | nindent 10 }}
          resources: {{ toJson .Values.hookResources }}
          command: [p2pctl, setup, containerd, --undo, --hosts-dir, {{ .Values.containerd.hostsDir | quote }}]
          volumeMounts:
            - {name: hosts, mountPath: {{ .Values.containerd.hostsDir | quote }}}
        {{- end }}
      containers:
        - name: done
          {{- include "pullonce.container" $ | nindent 10 }}
          {{- include "pullonce.unprivileged" $ | nindent 10 }}
          resources: {{ toJson .Values.hookResources }}
          command: [p2pctl, kube, idle]
          # Requesting the agent's port prevents this pod from being scheduled until the agent has terminated.
          ports:
            - containerPort: {{ .Values.agents.ports.peer }}
      volumes:
        - {name: data, hostPath: {path: {{ .Values.hostPath | quote }}, type: DirectoryOrCreate}}
        {{- if .Values.containerd.setup }}
        - {name: hosts, hostPath: {path: {{ .Values.containerd.hostsDir | quote }}, type: DirectoryOrCreate}}
        {{- end }}
{{- end }}
