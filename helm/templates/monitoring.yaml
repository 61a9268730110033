{{- with .Values.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "rykte.metadata" (list $ "mirror" "") | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "rykte.selector" $ | nindent 6 }}
      rykte/service: metrics
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      {{- with .relabelings }}
      relabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .metricRelabelings }}
      metricRelabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "rykte.metadata" (list $ "mirror" "") | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- range (fromYaml ($.Files.Get "files/alerts.yaml")).groups }}
    - name: {{ .name }}
      rules:
        {{- range .rules }}
        {{- $labels := merge (dict) .labels $.Values.prometheusRule.alertLabels }}
        {{- list (merge (dict "labels" $labels) .) | toYaml | nindent 8 }}
        {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.grafanaDashboard }}
{{- if .enabled }}
---
{{- if eq .mode "sidecar" }}
apiVersion: v1
kind: ConfigMap
{{- else }}
apiVersion: grafana.integreatly.org/v1beta1
kind: GrafanaDashboard
{{- end }}
metadata:
  {{- include "rykte.metadata" (list $ "mirror" "-dashboard") | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if eq .mode "sidecar" }}
data:
  rykte.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- else }}
spec:
  instanceSelector:
    matchLabels:
      {{- toYaml .operator.instanceSelector | nindent 6 }}
  allowCrossNamespaceImport: {{ .operator.allowCrossNamespaceImport }}
  {{- with .operator.folder }}
  folder: {{ . | quote }}
  {{- end }}
  json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
