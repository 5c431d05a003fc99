{{- $metadata := include "pullonce.metadata" (list $ "monitoring") | fromYaml }}
{{- $_ := mergeOverwrite $metadata.labels (.Values.monitoring.labels | default dict) }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{ toJson $metadata }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ include "pullonce.name" $ | quote }}
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  podMetricsEndpoints:
    - port: metrics
      # The alerts expect one job per farm, with a job name that starts with p2pd.
      relabelings:
        - {action: replace, targetLabel: job, replacement: p2pd-{{ include "pullonce.fullname" $ }}}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
{{- $_ := merge $metadata.labels (dict "grafana_dashboard" "1") }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{ toJson $metadata }}
data:
  pullonce.json: {{ .Files.Get "files/pullonce.json" | toJson }}
{{- end }}
