{{/*
The value `affinity`, narrowed to the nodes that can run a mirror. A pod for any other node would stay pending, and so block each
upgrade, `helm test` and the uninstall. The labels are those of Fargate, of EKS Auto Mode, and of virtual kubelets as on AKS.
*/}}
{{- define "rykte.affinity" -}}
{{- $supported := list
  (dict "key" "eks.amazonaws.com/compute-type" "operator" "NotIn" "values" (list "fargate" "auto"))
  (dict "key" "type" "operator" "NotIn" "values" (list "virtual-kubelet"))
-}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- $nodes := $affinity.nodeAffinity | default dict -}}
{{- $terms := ($nodes.requiredDuringSchedulingIgnoredDuringExecution | default dict).nodeSelectorTerms -}}
{{- /* A node needs to match only one term, so each term gets the expressions. An empty term matches no node, and must stay empty. */ -}}
{{- range $term := $terms -}}
  {{- if or $term.matchExpressions $term.matchFields -}}
    {{- $_ := set $term "matchExpressions" (concat ($term.matchExpressions | default list) $supported) -}}
  {{- end -}}
{{- end -}}
{{- $terms = $terms | default (list (dict "matchExpressions" $supported)) -}}
{{- $_ := set $nodes "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) -}}
{{- set $affinity "nodeAffinity" $nodes | toYaml -}}
{{- end }}

{{/* Like `rykte.affinity`, but without the rules about other pods. */}}
{{- define "rykte.nodeAffinity" -}}
{{- pick (include "rykte.affinity" . | fromYaml) "nodeAffinity" | toYaml -}}
{{- end }}
