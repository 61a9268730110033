{{- if include "rykte.hasAdmissionPolicies" . }}
{{- $namespace := include "rykte.namespace" . }}
{{- $ports := include "rykte.exposedPorts" . }}
{{- include "rykte.admissionPolicy" (list . "ports") }}
# kube-proxy gives a Service all connections to its nodePort, also on loopback, and to its external addresses, even if one is a node's
# (CVE-2020-8554). On k3s, each LoadBalancer gets a hostPort too. A tenant would get containerd's token and the pull secrets, and could
# choose the images of tags.
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [services]}]
  matchConditions:
    - {name: other-namespace, expression: "request.namespace != '{{ $namespace }}'"}
    # Otherwise a Service that is older than this policy could not lose its finalizers.
    - {name: new-spec, expression: "oldObject == null || object.spec != oldObject.spec"}
  variables:
    - {name: isExternal, expression: "size(object.spec.?externalIPs.orValue([])) > 0 || object.spec.type == 'LoadBalancer'"}
  validations:
    - expression: >-
        !object.spec.?ports.orValue([]).exists(each,
          (variables.isExternal && each.port in {{ $ports }}) || each.?nodePort.orValue(0) in {{ $ports }}) &&
        !(object.spec.?healthCheckNodePort.orValue(0) in {{ $ports }})
      reason: Forbidden
      message: >-
        Rykte uses the ports {{ $ports }} of each node, so a Service can't have them with externalIPs, as a LoadBalancer, as
        a nodePort or as a healthCheckNodePort: choose another port
{{- if .Values.startupTaint.enabled }}
{{- $account := printf "%s-untaint" (include "rykte.name" .) }}
{{- $key := .Values.startupTaint.key }}
{{- include "rykte.admissionPolicy" (list . "untaint") }}
# RBAC can't limit `patch` to one taint. The remover's token could label and cordon a Node, or delete it by an ownerReference.
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}]
  matchConditions:
    - {name: remover, expression: "request.userInfo.username == 'system:serviceaccount:{{ $namespace }}:{{ $account }}'"}
  validations:
    - expression: object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(each, each.key != '{{ $key }}')
      reason: Forbidden
      message: {{ $account }} may only remove the taint {{ $key }}
    {{- /* All other fields must be equal, also those that a later Kubernetes adds. The API server itself updates managedFields. */}}
    {{- range $part, $free := dict "metadata" "managedFields" "spec" "taints" }}
    {{- $new := printf "dyn(object.%s)" $part }}
    {{- $old := printf "dyn(oldObject.%s)" $part }}
    - expression: >-
        {{ $old }}.all(field, field == '{{ $free }}' || field in {{ $new }}) &&
        {{ $new }}.all(field, field == '{{ $free }}' ||
          (field in {{ $old }} && {{ $new }}[field] == {{ $old }}[field]))
      reason: Forbidden
      message: {{ $account }} may only remove the taint {{ $key }}, and change nothing else in a Node's {{ $part }}
    {{- end }}
{{- end }}
{{- end }}

{{- /* A policy's binding, and the policy up to its `spec`. usage: include "rykte.admissionPolicy" (list . "name suffix") */}}
{{- define "rykte.admissionPolicy" }}
{{- $root := index . 0 }}
{{- $name := printf "%s-%s-%s" (include "rykte.namespace" $root) (include "rykte.name" $root) (index . 1) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "rykte.labels" (list $root "admission") | nindent 4 }}
spec: {policyName: {{ $name }}, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "rykte.labels" (list $root "admission") | nindent 4 }}
{{- end }}
