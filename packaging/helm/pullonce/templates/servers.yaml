{{- if and (include "pullonce.onAnyNode" $) (not .Values.servers.allowAnyNode) }}
{{- fail "set servers.nodeSelector to a label under node-restriction.kubernetes.io/. A compromised node can assign itself other labels to attract a server pod and take over the farm. To accept this risk, set servers.allowAnyNode=true" }}
{{- end }}
{{- /* Rerunning the guide's single-server install command must not shrink a farm that was scaled up. */}}
{{- $present := lookup "apps/v1" "StatefulSet" .Release.Namespace (print (include "pullonce.fullname" $) "-server") }}
{{- $ready := dig "status" "readyReplicas" 0 $present | int }}
{{- if le (mul 2 .Values.servers.replicas) $ready }}
{{- fail (printf "the catalog would lose its quorum: %d servers are ready, so servers.replicas must be above %d" $ready (div $ready 2)) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "pullonce.metadata" (list $ "server") | nindent 2 }}
spec:
  replicas: {{ .Values.servers.replicas }}
  serviceName: {{ include "pullonce.fullname" $ }}-server
  # Start the servers in parallel, because none becomes ready until it reaches the others. Updates still replace one pod
  # at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "pullonce.selector" (list $ "server") | nindent 6 }}
  template:
    {{- include "pullonce.template" (list $ "server") | nindent 4 }}
  {{- with .Values.servers.storageClass }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: {{ quote . }}
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ quote $.Values.servers.storageSize }}}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "pullonce.metadata" (list $ "server") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "pullonce.selector" (list $ "server") | nindent 4 }}
  ports:
    - {name: gossip, port: {{ .Values.servers.ports.gossip }}}
{{- /* A budget cannot protect a single server, and would block drains after that server has lost the catalog. */}}
{{- if gt (int .Values.servers.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "pullonce.metadata" (list $ "server") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "pullonce.selector" (list $ "server") | nindent 6 }}
{{- end }}
{{- if .Values.registryService.enabled }}
{{- $_ := dig "hosted" "prefix" "" .Values.config | required "registryService needs config.hosted.prefix: set it to the host name that pods use to reach the Service" }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "pullonce.metadata" (list $ "registry") | nindent 2 }}
spec:
  # Route all requests for an upload to the server on which the upload started.
  sessionAffinity: ClientIP
  selector:
    {{- include "pullonce.selector" (list $ "server") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
{{- end }}
