{{/* Templates that apply to a role take (list $ ROLE). Unless noted otherwise, the others take the root context. */}}

{{- define "pullonce.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The prefix for all object names. With "-server" appended, it must fit the 52-character limit for StatefulSets. */}}
{{- define "pullonce.fullname" -}}
{{- $name := include "pullonce.name" . }}
{{- $usual := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $usual | trunc 45 | trimSuffix "-" }}
{{- end }}

{{/* The selector labels for a role's pods. Selectors are immutable, so they must not include a version. */}}
{{- define "pullonce.selector" -}}
app.kubernetes.io/name: {{ include "pullonce.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels for a role's objects. User-supplied labels cannot override the selector labels. */}}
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

{{/* The labels for a role's pods. */}}
{{- define "pullonce.podLabels" -}}
{{- $labels := include "pullonce.labels" . | fromYaml }}
{{- mergeOverwrite $labels ((first .).Values.podLabels | default dict) (include "pullonce.selector" . | fromYaml) | toYaml }}
{{- end }}

{{/* The name, namespace and labels for a role's objects. */}}
{{- define "pullonce.metadata" -}}
name: {{ include "pullonce.fullname" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "pullonce.labels" . | nindent 2 }}
{{- end }}

{{- define "pullonce.hostedPrefix" -}}
{{ dig "hosted" "prefix" "farm.internal" .Values.config }}
{{- end }}

{{/* The name of the Secret that contains a role's token. */}}
{{- define "pullonce.tokenSecret" -}}
{{- $usual := printf "%s-%s-token" (include "pullonce.fullname" (first .)) (last .) }}
{{- get (first .).Values.tokens (print (last .) "Secret") | default $usual }}
{{- end }}

{{/*
The label that marks Nodes that store a server's data, or "" if a storage class is used.
Kubelets cannot set labels with this prefix, so a compromised node cannot use it to attract a server pod and its token.
*/}}
{{- define "pullonce.dataLabel" -}}
{{- if not .Values.servers.storageClass }}
{{- include "pullonce.fullname" . }}.{{ .Release.Namespace }}.node-restriction.kubernetes.io/pullonce-server
{{- end }}
{{- end }}

{{/* Settings shared by all containers. */}}
{{- define "pullonce.container" -}}
{{- $registry := .Values.image.repository | splitList "/" | first }}
{{- $agentPort := toString .Values.agents.ports.registry }}
{{- if has $registry (list (include "pullonce.hostedPrefix" .) (print "localhost:" $agentPort) (print "127.0.0.1:" $agentPort)) }}
{{- fail "image.repository must not be in the farm, because a new node has to pull the image before its agent is running; use an external registry" }}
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

{{/* Overrides the first dict's top-level keys with the second's, and returns JSON. Unlike mergeOverwrite, it copies false. */}}
{{- define "pullonce.override" -}}
{{- $result := first . }}
{{- range $key, $value := last . }}
{{- $_ := set $result $key $value }}
{{- end }}
{{- toJson $result }}
{{- end }}

{{/* The security context for containers that write files on the node. Takes (list $ CAPABILITY...). */}}
{{- define "pullonce.root" -}}
{{- $context := (include "pullonce.unprivileged" (first .) | fromYaml).securityContext }}
{{- $root := dict "runAsUser" 0 "runAsGroup" 0 "runAsNonRoot" false "capabilities" (dict "drop" (list "ALL") "add" (rest .)) -}}
securityContext: {{ include "pullonce.override" (list $context $root) }}
{{- end }}

{{- define "pullonce.smallResources" -}}
resources: {{ toJson .Values.initResources }}
{{- end }}

{{/* Settings shared by all pods. Host networking lets them run before the pod network is available. */}}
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
Returns "true" if any node could make itself eligible to run a server, and "" otherwise. The NodeRestriction admission
plugin prevents kubelets from setting labels in the domain that is checked here.
*/}}
{{- define "pullonce.onAnyNode" -}}
{{- $isSafe := false }}
{{- range keys (.Values.servers.nodeSelector | default dict) }}
{{- $isSafe = or $isSafe (regexMatch `^([^/]+\.)?node-restriction\.kubernetes\.io/` .) }}
{{- end }}
{{- if not $isSafe }}true{{ end }}
{{- end }}

{{/* The scheduling constraints for a role's pods. */}}
{{- define "pullonce.placement" -}}
{{- $ := first . }}
{{- $values := eq (last .) "agent" | ternary $.Values.agents $.Values.servers }}
{{- $tolerations := $values.tolerations | default list }}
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

{{/* Returns "true" unless the cleanup hooks are disabled. The value can be missing after helm upgrade --reuse-values. */}}
{{- define "pullonce.cleanupEnabled" -}}
{{- if dig "enabled" true (.Values.cleanup | default dict) }}true{{ end }}
{{- end }}

{{/* The annotations of a hook. It takes (list EVENTS WEIGHT). */}}
{{- define "pullonce.hook" -}}
annotations:
  helm.sh/hook: {{ first . }}
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* A hook that runs p2pctl under its own service account. Takes a dict of root, name, events, rules and args. */}}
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
