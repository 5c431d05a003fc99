{{- with include "pullonce.dataLabel" . }}
{{- $name := printf "%s-%s-label" $.Release.Namespace (include "pullonce.fullname" $) }}
# RBAC cannot limit patches to individual Node fields. This policy restricts servers to changing a single label.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "pullonce.labels" (list $ "server") | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}
  matchConditions:
    - name: server
      expression: request.userInfo.username == "system:serviceaccount:{{ $.Release.Namespace }}:{{ include "pullonce.fullname" $ }}-server"
  variables:
    - {name: old, expression: dyn(oldObject)}
    - {name: new, expression: dyn(object)}
    - {name: oldLabels, expression: "dyn(oldObject).metadata.?labels.orValue({})"}
    - {name: newLabels, expression: "dyn(object).metadata.?labels.orValue({})"}
  validations:
    - message: a server may change only its own label
      expression: >-
        [variables.oldLabels, variables.newLabels].all(labels,
          labels.all(key, key == {{ quote . }} || variables.oldLabels[?key] == variables.newLabels[?key]))
    - message: a server may change only labels
      expression: >-
        ["metadata", "spec"].all(part,
          [variables.old[part], variables.new[part]].all(fields,
            fields.all(key, key in ["labels", "managedFields"] || variables.old[part][?key] == variables.new[part][?key])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "pullonce.labels" (list $ "server") | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
