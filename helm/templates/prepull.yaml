{{- $v := .Values }}
{{- if $v.prePull }}
# A pre-pull pod waits until it can connect to this Service, which leads only to the ready mirror of its own node.
apiVersion: v1
kind: Service
metadata:
  {{- include "rykte.metadata" (list . "mirror" "-local") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector:
    {{- include "rykte.selector" . | nindent 4 }}
    app.kubernetes.io/component: mirror
  ports:
    - {name: metrics, port: {{ $v.ports.metrics }}, targetPort: metrics}
{{- end }}
{{- /*
An image can mount its own files over any directory that it can name: it declares a volume, also on a link to the directory. So the
program's name has the pod's random UID, which the image's author does not know. The runtime makes /dev anew for each container, so no
file or link of the image is on the path.
*/}}
{{- $directory := "/dev/rykte" }}
{{- $program := print $directory "/sleep-$(POD_UID)" }}
{{- $uid := "{name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}" }}
{{- range $entry := include "rykte.prePullEntries" . | fromJsonArray }}
{{- $own := dict "app.kubernetes.io/component" "pre-pull" "rykte/pre-pull" $entry.name }}
{{- $selector := dict "matchLabels" (include "rykte.selector" $ | fromYaml | merge $own) }}
---
# These pods only sleep. The kubelet pulls their images, and does not delete images that are in use.
apiVersion: apps/v1
kind: {{ $entry.kind }}
metadata:
  {{- include "rykte.metadata" (list $ "pre-pull" (print "-pull-" $entry.name)) | nindent 2 }}
spec:
  {{- with $entry.copies }}
  replicas: {{ int64 . }}
  # No deadline. With the default, `kubectl rollout status` would fail after ten minutes, and large images take longer.
  progressDeadlineSeconds: 2147483647
  {{- end }}
  # Replace all pods at once. Otherwise one image that can't be pulled would stop the update, and so hold back the other images.
  {{- if $entry.copies }}
  strategy:
    rollingUpdate: {maxUnavailable: 100%, maxSurge: 0}
  {{- else }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  {{- end }}
  selector:
    {{- toYaml $selector | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list $ "pre-pull") | nindent 8 }}
        rykte/pre-pull: {{ $entry.name | quote }}
      annotations:
        {{- include "rykte.noInjection" $ | nindent 8 }}
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with concat ($entry.imagePullSecrets | default list) ($v.imagePullSecrets | default list) | uniq }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with merge (dict) ($entry.nodeSelector | default dict) ($v.nodeSelector | default dict) }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $entry.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $affinity := include "rykte.nodeAffinity" $ | fromYaml }}
      {{- if $entry.copies }}
      {{- $oneForEachNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $oneForEachNode)) }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            {{- toYaml $selector | nindent 12 }}
      {{- end }}
      affinity:
        {{- toYaml $affinity | nindent 8 }}
      # An image can name a stop signal that the sleeping program ignores.
      terminationGracePeriodSeconds: 1
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: wait-for-mirror
          image: {{ include "rykte.image" $ | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [rykte, init-sleeper]
          args: [--program={{ $program }}, --host={{ include "rykte.name" $ }}-local, --port={{ $v.ports.metrics }}]
          env:
            - {{ $uid }}
          resources:
            {{- toYaml $v.prePullResources | nindent 12 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" $ | nindent 12 }}
          volumeMounts:
            - {name: sleeper, mountPath: {{ $directory }}}
      # Not init containers: the kubelet starts each of these even if another one fails.
      containers:
        {{- range $entry.images }}
        - name: {{ include "rykte.shortImageName" . }}-{{ sha256sum . | trunc 8 }}
          image: {{ . | quote }}
          command: [{{ $program }}, -P]
          workingDir: /
          env:
            - {{ $uid }}
            # CUDA images ask NVIDIA's runtime for all GPUs of the node.
            - {name: NVIDIA_VISIBLE_DEVICES, value: void}
          resources:
            {{- toYaml $v.prePullResources | nindent 12 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" $ | nindent 12 }}
          volumeMounts:
            - {name: sleeper, mountPath: {{ $directory }}, readOnly: true}
        {{- end }}
      volumes:
        # In memory, because some nodes forbid programs on the kubelet's disk.
        - name: sleeper
          emptyDir: {medium: Memory, sizeLimit: 4Mi}
{{- end }}
