{{- if include "pullonce.cleanupEnabled" $ }}
{{- /* Helm waits for a Job, but not for a DaemonSet. */}}
{{- $name := printf "%s-clean" (include "pullonce.fullname" $) }}
{{- $get := dict "apiGroups" (list "apps") "resources" (list "daemonsets") "verbs" (list "get") "resourceNames" (list $name) }}
{{- include "pullonce.job" (dict "root" $ "name" "clean-wait" "events" "post-delete" "rules" (list $get) "args" (list "kube" "await" $name)) }}
{{- end }}
