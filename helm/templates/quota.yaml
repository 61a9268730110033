{{- if and .Values.priorityQuota .Values.priorityClassName }}
# Allows the pods' priority class in this namespace:
# https://kubernetes.io/docs/concepts/policy/resource-quotas/#limiting-priorityclass-consumption-by-default
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "rykte.metadata" (list . "mirror" "") | nindent 2 }}
{{ include "rykte.priorityQuota" . }}
{{- end }}

{{/* The quota only has to exist. With a limit, the API server would update it for each new pod, which causes conflicts in a scale-out. */}}
{{- define "rykte.priorityQuota" -}}
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [{{ .Values.priorityClassName | quote }}]}
{{- end }}
