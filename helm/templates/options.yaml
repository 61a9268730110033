{{- /* The mirrors read this file while they run. A value in the pods' environment would restart them all, during an outage. */ -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rykte.metadata" (list . "mirror" "-options") | nindent 2 }}
data:
  {{- $options := dict "shared-registry" (.Values.sharedRegistries | default list) "stale-tags" (.Values.staleTags | default "") }}
  options.toml: {{ toToml $options | toJson }}
