{{- $v := .Values }}
{{- if and $v.uninstall.enabled $v.containerd.hosts.write }}
{{- $name := printf "%s-uninstall" (include "rykte.name" .) }}
# After the release is removed, a DaemonSet restores the hosts.toml files on every node, and a Job waits for it. Helm then deletes
# these objects. It keeps a Job that has failed, because its log names the nodes that are not restored.
# If a tool applies these objects together with the others, they do nothing, because the mirrors' DaemonSet exists.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rykte.metadata" (list . "uninstall" "-uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rykte.metadata" (list . "uninstall" "-uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ include "rykte.name" . }}, {{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods], resourceNames: [{{ include "rykte.name" . }}-test], verbs: [delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rykte.metadata" (list . "uninstall" "-uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ include "rykte.namespace" . }}}
{{- if and $v.priorityQuota $v.priorityClassName }}
---
# Helm has already deleted the release's quota, and the DaemonSet's pods would be refused without one.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "rykte.metadata" (list . "uninstall" "-uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{ include "rykte.priorityQuota" . }}
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "rykte.metadata" (list . "uninstall" "-uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  selector:
    matchLabels:
      {{- include "rykte.selector" . | nindent 6 }}
      app.kubernetes.io/component: uninstall
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list . "uninstall") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" . | nindent 8 }}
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
      {{- with $v.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- include "rykte.affinity" . | nindent 8 }}
      # Include nodes that are cordoned or temporarily unreachable.
      tolerations: [{operator: Exists}]
      terminationGracePeriodSeconds: 5
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        {{- with ($v.podSecurityContext | default dict).seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      # This is an init container, so that a pod is ready only after the node's hosts.toml files are restored.
      initContainers:
        - name: restore-hosts
          image: {{ include "rykte.image" . | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [rykte, uninstall, restore]
          args: [--mirrors={{ include "rykte.name" . }}, --certs-dir={{ $v.containerd.hosts.certsDir }}]
          {{- include "rykte.helperResources" . | nindent 10 }}
          securityContext:
            {{- include "rykte.rootSecurityContext" . | nindent 12 }}
          volumeMounts:
            - name: certs
              mountPath: {{ $v.containerd.hosts.certsDir }}
      containers:
        - name: stay
          image: {{ include "rykte.image" . | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [catatonit, -P]
          {{- include "rykte.helperResources" . | nindent 10 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" . | nindent 12 }}
      volumes:
        - name: certs
          hostPath: {path: {{ $v.containerd.hosts.certsDir | quote }}, type: DirectoryOrCreate}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "rykte.immutableMetadata" (list . "uninstall" "-uninstall" (include "rykte.uninstallJob" .)) | nindent 2 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{ include "rykte.uninstallJob" . }}
{{- end }}

{{- define "rykte.uninstallJob" -}}
{{- $v := .Values -}}
{{- $name := printf "%s-uninstall" (include "rykte.name" .) -}}
spec:
  backoffLimit: 0
  # Ends a pod that can't start. In all other cases the command itself ends earlier, so that its log is kept.
  activeDeadlineSeconds: {{ add (include "rykte.seconds" $v.uninstall.timeout) 20 }}
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list . "uninstall-wait") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" . | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      {{- include "rykte.runOnce" . | nindent 6 }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: wait
          image: {{ include "rykte.image" . | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [rykte, uninstall, wait]
          args:
            - --mirrors={{ include "rykte.name" . }}
            - --daemonset={{ $name }}
            - --timeout={{ $v.uninstall.timeout }}
            - --test-pod={{ include "rykte.name" . }}-test
          {{- include "rykte.helperResources" . | nindent 10 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" . | nindent 12 }}
{{- end }}
