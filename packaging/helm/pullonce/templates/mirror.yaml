{{/* Adds the Service's port and DNS names to the "registry" section of p2pd.yaml. Takes (list $ SECTION). */}}
{{- define "pullonce.addMirrorKeys" }}
{{- $ := first . }}
{{- $registry := last . }}
{{- $hosts := $registry.hosts | default list }}
{{- if kindIs "string" $hosts }}
{{- $hosts = list $hosts }}
{{- end }}
{{- $labels := list }}
{{- range list (include "pullonce.metadata" (list $ "mirror") | fromYaml).name $.Release.Namespace "svc" $.Values.clusterDomain }}
{{- $labels = append $labels . }}
{{- $hosts = append $hosts (join "." $labels) }}
{{- end }}
{{- $_ := set $registry "hosts" $hosts }}
{{- $_ = set $registry "container_port" $.Values.mirrorService.port }}
{{- end }}

{{- if (.Values.mirrorService).enabled }}
apiVersion: v1
kind: Service
metadata:
  {{- include "pullonce.metadata" (list $ "mirror") | nindent 2 }}
spec:
  # Agents reject requests from pods on other nodes.
  internalTrafficPolicy: Local
  selector:
    {{- include "pullonce.selector" (list $ "agent") | nindent 4 }}
  ports:
    - {name: http, port: {{ .Values.mirrorService.port }}}
{{- end }}
