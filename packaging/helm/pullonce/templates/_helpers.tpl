{{/* Templates whose comment names a role take (list $ ROLE). All others take the root context. */}}

{{- define "pullonce.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The first part of all names. With "-server" it must fit into the 52 characters of a StatefulSet's name. */}}
{{- define "pullonce.fullname" -}}
{{- $name := include "pullonce.name" . }}
{{- $usual := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $usual | trunc 45 | trimSuffix "-" }}
{{- end }}

{{/* The labels that select the pods of a role. Selectors are immutable, so no version belongs here. */}}
{{- define "pullonce.selector" -}}
app.kubernetes.io/name: {{ include "pullonce.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* All labels of an object of a role. The operator's labels cannot override the selector. */}}
{{- define "pullonce.labels" -}}
{{- $ := first . }}
{{- $version := $.Values.image.tag | default $.Chart.AppVersion | splitList "@" | first }}
{{- $standard := dict
  "app.kubernetes.io/managed-by" $.Release.Service
  "app.kubernetes.io/version" ($version | trunc 63 | trimAll "-_.")
  "helm.sh/chart" (printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_.")
}}
{{- mergeOverwrite $standard ($.Values.commonLabels | default dict) (include "pullonce.selector" . | fromYaml) | toYaml }}
{{- end }}

{{/* All labels of a pod of a role. */}}
{{- define "pullonce.podLabels" -}}
{{- $labels := include "pullonce.labels" . | fromYaml }}
{{- mergeOverwrite $labels ((first .).Values.podLabels | default dict) (include "pullonce.selector" . | fromYaml) | toYaml }}
{{- end }}

{{/* The name, namespace and labels of an object of a role. */}}
{{- define "pullonce.metadata" -}}
name: {{ include "pullonce.fullname" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "pullonce.labels" . | nindent 2 }}
{{- end }}

{{- define "pullonce.hostedPrefix" -}}
{{ dig "hosted" "prefix" "farm.internal" .Values.config }}
{{- end }}

{{/* The name of the Secret with the token of a role. */}}
{{- define "pullonce.tokenSecret" -}}
{{- $usual := printf "%s-%s-token" (include "pullonce.fullname" (first .)) (last .) }}
{{- get (first .).Values.tokens (print (last .) "Secret") | default $usual }}
{{- end }}

{{/*
The label of the Nodes that have the data of a server. It is "" with a storage class.
No kubelet may set a label with this prefix, so a compromised node cannot attract a server and its token.
*/}}
{{- define "pullonce.dataLabel" -}}
{{- if not .Values.servers.storageClass }}
{{- include "pullonce.fullname" . }}.{{ .Release.Namespace }}.node-restriction.kubernetes.io/pullonce-server
{{- end }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "pullonce.container" -}}
{{- $registry := .Values.image.repository | splitList "/" | first }}
{{- $agentPort := toString .Values.agent.ports.registry }}
{{- if has $registry (list (include "pullonce.hostedPrefix" .) (print "localhost:" $agentPort) (print "127.0.0.1:" $agentPort)) }}
{{- fail "image.repository must not be in the farm: a new node needs the image before its agent runs" }}
{{- end }}
{{- $tagged := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) -}}
image: {{ list $tagged .Values.image.digest | compact | join "@" | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "pullonce.unprivileged" -}}
{{- $defaults := dict "runAsNonRoot" true "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
securityContext: {{ include "pullonce.override" (list $defaults .Values.securityContext) }}
{{- end }}

{{/* Returns the first dict as JSON, with the top-level keys of the second. Unlike mergeOverwrite, it also copies false. */}}
{{- define "pullonce.override" -}}
{{- $result := first . }}
{{- range $key, $value := last . }}
{{- $_ := set $result $key $value }}
{{- end }}
{{- toJson $result }}
{{- end }}

{{/* For containers that write the node's files. It takes (list $ CAPABILITY...). */}}
{{- define "pullonce.root" -}}
{{- $context := (include "pullonce.unprivileged" (first .) | fromYaml).securityContext }}
{{- $root := dict "runAsUser" 0 "runAsGroup" 0 "runAsNonRoot" false "capabilities" (dict "drop" (list "ALL") "add" (rest .)) -}}
securityContext: {{ include "pullonce.override" (list $context $root) }}
{{- end }}

{{- define "pullonce.smallResources" -}}
resources: {{ toJson .Values.initResources }}
{{- end }}

{{/* What all pods have in common. On the host's network they work before the pod network does. */}}
{{- define "pullonce.pod" -}}
hostNetwork: true
enableServiceLinks: false
{{- $defaults := dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
securityContext: {{ include "pullonce.override" (list $defaults .Values.podSecurityContext) }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
"true" if a node could make itself a server's node, else "". No kubelet may give its node a label in this domain
(admission plugin NodeRestriction).
*/}}
{{- define "pullonce.onAnyNode" -}}
{{- $isSafe := false }}
{{- range keys (.Values.servers.nodeSelector | default dict) }}
{{- $isSafe = or $isSafe (regexMatch `^([^/]+\.)?node-restriction\.kubernetes\.io/` .) }}
{{- end }}
{{- if not $isSafe }}true{{ end }}
{{- end }}

{{/* The nodes on which the pods of a role run. */}}
{{- define "pullonce.placement" -}}
{{- $ := first . }}
{{- $values := eq (last .) "agent" | ternary $.Values.agent $.Values.servers }}
{{- $tolerations := $values.tolerations }}
{{- if $.Values.startupTaint.enabled }}
{{- $tolerations = append $tolerations (dict "key" $.Values.startupTaint.key "operator" "Exists") }}
{{- end }}
{{- $affinity := deepCopy ($values.affinity | default dict) }}
{{- with eq (last .) "server" | ternary (include "pullonce.dataLabel" $) "" }}
{{- $field := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $hasData := dict "weight" 100 "preference" (dict "matchExpressions" (list (dict "key" . "operator" "Exists"))) }}
{{- $preferred := append (dig "nodeAffinity" $field list $affinity) $hasData }}
{{- $affinity = mergeOverwrite $affinity (dict "nodeAffinity" (dict $field $preferred)) }}
{{- end -}}
priorityClassName: {{ $values.priorityClassName | quote }}
nodeSelector: {{ merge dict ($values.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toJson }}
tolerations: {{ toJson $tolerations }}
affinity: {{ toJson $affinity }}
{{- end }}

{{/* The annotations of a hook. It takes (list EVENTS WEIGHT). */}}
{{- define "pullonce.hook" -}}
annotations:
  helm.sh/hook: {{ first . }}
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* A hook that runs p2pctl with rights of its own. It takes a dict of root, name, events, rules and args. */}}
{{- define "pullonce.job" -}}
{{- $metadata := include "pullonce.metadata" (list .root .name) }}
{{- $account := printf "%s-%s" (include "pullonce.fullname" .root) .name -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
  {{- include "pullonce.hook" (list .events 0) | nindent 2 }}
{{- if .root.Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
  {{- include "pullonce.hook" (list .events 0) | nindent 2 }}
rules: {{ toJson .rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
  {{- include "pullonce.hook" (list .events 1) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .root.Release.Namespace | quote }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $metadata | nindent 2 }}
  {{- include "pullonce.hook" (list .events 2) | nindent 2 }}
spec:
  backoffLimit: 3
  template:
    metadata:
      labels:
        {{- include "pullonce.podLabels" (list .root .name) | nindent 8 }}
    spec:
      {{- include "pullonce.pod" .root | nindent 6 }}
      {{- include "pullonce.placement" (list .root "server") | nindent 6 }}
      serviceAccountName: {{ $account }}
      restartPolicy: Never
      containers:
        - name: p2pctl
          {{- include "pullonce.container" .root | nindent 10 }}
          {{- include "pullonce.unprivileged" .root | nindent 10 }}
          resources: {{ toJson .root.Values.hookResources }}
          command: [p2pctl]
          args: {{ toJson .args }}
{{- end }}
