{{- range $role := list "agent" "server" }}
{{- $account := printf "%s-%s" (include "pullonce.fullname" $) $role }}
{{- $global := printf "%s-%s" $.Release.Namespace $account }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "pullonce.metadata" (list $ $role) | nindent 2 }}
data:
  p2pd.yaml: |
    {{- include "pullonce.config" (list $ $role) | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "pullonce.metadata" (list $ $role) | nindent 2 }}
  annotations: {{ toJson $.Values.serviceAccountAnnotations }}
{{- if $.Values.rbac.create }}
---
# The init container looks up the servers through the API, so that a node can join before cluster DNS is available.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "pullonce.metadata" (list $ $role) | nindent 2 }}
rules:
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "pullonce.metadata" (list $ $role) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels:
    {{- include "pullonce.labels" (list $ $role) | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  {{- if and (eq $role "agent") $.Values.startupTaint.enabled }}
  # The policy in taint.yaml restricts this permission.
  - {apiGroups: [""], resources: [nodes], verbs: [patch]}
  {{- end }}
  {{- if and (eq $role "server") (include "pullonce.dataLabel" $) }}
  # The policy in label.yaml restricts the patch permission.
  - {apiGroups: [""], resources: [nodes], verbs: [list, patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels:
    {{- include "pullonce.labels" (list $ $role) | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
{{- end }}
