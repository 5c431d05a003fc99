{{- if .Values.tokens.create }}
{{- $secrets := list (include "pullonce.tokenSecret" (list $ "server")) (include "pullonce.tokenSecret" (list $ "agent")) }}
{{- $create := dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create") }}
{{- $get := dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "get") "resourceNames" $secrets }}
{{- include "pullonce.job" (dict "root" $ "name" "tokens" "events" "pre-install,pre-upgrade" "rules" (list $create $get) "args" (concat (list "kube" "tokens") $secrets)) }}
{{- end }}
