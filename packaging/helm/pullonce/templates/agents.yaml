apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "pullonce.metadata" (list $ "agent") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "pullonce.selector" (list $ "agent") | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: {{ toJson .Values.agents.maxUnavailable }}}
  template:
    {{- include "pullonce.template" (list $ "agent") | nindent 4 }}
