{{- if .Values.startupTaint.enabled }}
{{- $name := printf "%s-%s-taint" .Release.Namespace (include "pullonce.fullname" $) }}
# RBAC cannot limit patches to individual Node fields. This policy restricts each agent to removing the startup taint
# from its own Node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "pullonce.labels" (list $ "agent") | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:{{ include "pullonce.fullname" $ }}-agent"
  variables:
    - {name: old, expression: dyn(oldObject)}
    - {name: new, expression: dyn(object)}
  validations:
    - message: an agent may change only its own node
      expression: >-
        request.userInfo.?extra[?"authentication.kubernetes.io/node-name"].orValue([]) == [request.name]
    - message: an agent may only remove the startup taint
      expression: >-
        variables.new.spec.?taints.orValue([]) ==
        variables.old.spec.?taints.orValue([]).filter(t, t.key != {{ quote .Values.startupTaint.key }})
    - message: an agent may change only taints
      expression: >-
        ["metadata", "spec"].all(part,
          [variables.old[part], variables.new[part]].all(fields,
            fields.all(key, key in ["taints", "managedFields"] || variables.old[part][?key] == variables.new[part][?key])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "pullonce.labels" (list $ "agent") | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
