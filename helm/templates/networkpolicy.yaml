{{- $v := .Values }}
{{- /* Network plugins ignore a policy for pods in the host's network, and Kubernetes does not define its effect. */}}
{{- if and $v.networkPolicy.enabled (ne $v.access.kind "hostNetwork") }}
# No rule is needed for containerd and the kubelet: every network plugin allows traffic from the pod's own node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "rykte.metadata" (list . "mirror" "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "rykte.selector" . | nindent 6 }}
      app.kubernetes.io/component: mirror
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "rykte.selector" . | nindent 14 }}
              app.kubernetes.io/component: mirror
      ports:
        - {protocol: TCP, port: {{ $v.ports.registry }}}
        - {protocol: TCP, port: {{ $v.ports.gossip }}}
        - {protocol: UDP, port: {{ $v.ports.gossip }}}
    - from:
        - podSelector:
            matchLabels:
              {{- include "rykte.selector" . | nindent 14 }}
              app.kubernetes.io/component: test
        {{- range $v.networkPolicy.nodeCIDRs }}
        - ipBlock: {cidr: {{ . | quote }}}
        {{- end }}
      ports:
        - {protocol: TCP, port: {{ $v.ports.registry }}}
    - ports:
        - {protocol: TCP, port: {{ $v.ports.metrics }}}
      {{- with $v.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
        {{- if $v.prePull }}
        - podSelector:
            matchLabels:
              {{- include "rykte.selector" $ | nindent 14 }}
              app.kubernetes.io/component: pre-pull
        {{- end }}
      {{- end }}
{{- end }}
