# The pods find each other by this headless Service. It includes pods that are not ready. Otherwise the first pods would
# find no others.
apiVersion: v1
kind: Service
metadata:
  {{- include "rykte.metadata" (list . "mirror" "-peers") | nindent 2 }}
spec:
  clusterIP: None
  # If pods have IPv4 and IPv6 addresses, DNS returns both. A mirror uses those of its own family.
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector:
    {{- include "rykte.selector" . | nindent 4 }}
    app.kubernetes.io/component: mirror
  ports:
    - {name: gossip, port: {{ .Values.ports.gossip }}, targetPort: {{ .Values.ports.gossip }}}
    - {name: registry, port: {{ .Values.ports.registry }}, targetPort: registry}
---
# For scrapers that find pods by a Service, unlike the chart's PodMonitor. It is headless, because kube-proxy would otherwise write a
# rule for each pod on every node. It was not headless when its name was `-metrics`, and Kubernetes refuses to change that.
apiVersion: v1
kind: Service
metadata:
  {{- include "rykte.metadata" (list . "mirror" "-monitoring") | nindent 2 }}
    rykte/service: metrics
  {{- with .Values.service.metricsAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  selector:
    {{- include "rykte.selector" . | nindent 4 }}
    app.kubernetes.io/component: mirror
  ports:
    - {name: metrics, port: {{ .Values.ports.metrics }}, targetPort: metrics}
