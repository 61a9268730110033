{{- $v := .Values }}
{{- if $v.startupTaint.enabled }}
{{- $name := printf "%s-untaint" (include "rykte.name" .) }}
{{- $namespace := include "rykte.namespace" . }}
# Removes the start-up taint. The mirrors don't do that: one that can't start would block its node, and each node would get
# the right to change all others.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rykte.metadata" (list . "untaint" "-untaint") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $namespace }}-{{ $name }}
  labels:
    {{- include "rykte.labels" (list . "untaint") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch, patch]}
  # The Events of Nodes are in the namespace `default`. A Role there would be moved by tools that set all namespaces.
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $namespace }}-{{ $name }}
  labels:
    {{- include "rykte.labels" (list . "untaint") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $namespace }}-{{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rykte.metadata" (list . "untaint" "-untaint") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods, events], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rykte.metadata" (list . "untaint" "-untaint") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "rykte.metadata" (list . "untaint" "-untaint") | nindent 2 }}
spec:
  replicas: 2
  # If the new image can't be pulled, or a new replica can't list the nodes, the old replicas stay.
  minReadySeconds: 5
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      {{- include "rykte.selector" . | nindent 6 }}
      app.kubernetes.io/component: untaint
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list . "untaint") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" . | nindent 8 }}
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      {{- with $v.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $v.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      # Only nodes with a mirror, so that a node that is locked out does not get this token.
      {{- with $v.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- include "rykte.nodeAffinity" . | nindent 8 }}
        # Not required, since a cluster may have only one node.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "rykte.selector" . | nindent 20 }}
                    app.kubernetes.io/component: untaint
      # Not all taints: a replica would then return to a node that is being drained, and stay on one that is dead.
      tolerations:
        {{- append ($v.startupTaint.tolerations | default list) (dict "key" $v.startupTaint.key "operator" "Exists") | toYaml | nindent 8 }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: untaint
          image: {{ include "rykte.image" . | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [rykte, untaint]
          args:
            - --key={{ $v.startupTaint.key }}
            - --namespace={{ $namespace }}
            - --label=app.kubernetes.io/component=mirror
            {{- range $label, $value := include "rykte.selector" . | fromYaml }}
            - --label={{ $label }}={{ $value }}
            {{- end }}
            - --ready-port={{ $v.ports.metrics }}
          readinessProbe:
            tcpSocket: {port: {{ $v.ports.metrics }}}
            periodSeconds: 2
          resources:
            {{- toYaml $v.startupTaint.resources | nindent 12 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" . | nindent 12 }}
{{- end }}
