{{- if and (include "pullonce.onAnyNode" $) (not .Values.servers.anyNode) }}
{{- fail "set servers.nodeSelector to a label under node-restriction.kubernetes.io/, because a kubelet can give its node other labels, and root on a server's node can take over the farm; to accept that, set servers.anyNode=true" }}
{{- end }}
{{- /* Somebody who repeats the guide's first command must not shrink a farm that has grown since. */}}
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
  # No server is ready before it has met the others. Updates still replace one at a time.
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
          requests: {storage: {{ quote $.Values.servers.size }}}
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
{{- if .Values.registryService.enabled }}
{{- $_ := dig "hosted" "prefix" "" .Values.config | required "registryService needs config.hosted.prefix: the name by which pods reach the Service" }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "pullonce.metadata" (list $ "registry") | nindent 2 }}
spec:
  # The requests of an upload then go to the server that has its first part.
  sessionAffinity: ClientIP
  selector:
    {{- include "pullonce.selector" (list $ "server") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
{{- end }}
