{{- if not .Values.gossip.existingSecret }}
{{- $name := include "rykte.keySecret" . }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "rykte.metadata" (list . "mirror" "-gossip") | nindent 2 }}
type: Opaque
{{- if or .Values.gossip.key (not (include "rykte.withoutCluster" .)) }}
{{- $kept := (lookup "v1" "Secret" (include "rykte.namespace" .) $name).data | default dict }}
{{- /* Keep the keys of an existing Secret, because the operator may be replacing a key by hand. */}}
{{- $keys := .Values.gossip.key | default (get $kept "keys" | b64dec) | default (randBytes 32) }}
data:
  keys: {{ $keys | b64enc }}
{{- else }}
---
# Without the cluster, the chart can't see an existing key, and each rendering would make a new one. So the Secret is empty,
# and a Job writes the key. A tool that applies the Secret again keeps the fields that it did not write.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rykte.metadata" (list . "key" "-key") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rykte.metadata" (list . "key" "-key") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rykte.metadata" (list . "key" "-key") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "rykte.name" . }}-key}
subjects:
  - {kind: ServiceAccount, name: {{ include "rykte.name" . }}-key, namespace: {{ include "rykte.namespace" . }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "rykte.immutableMetadata" (list . "key" "-key" (include "rykte.keyJob" .)) | nindent 2 }}
{{ include "rykte.keyJob" . }}
{{- end }}
{{- end }}

{{- define "rykte.keyJob" -}}
{{- $v := .Values -}}
spec:
  # The Secret or the Role may be applied much later than this Job.
  backoffLimit: 1000
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list . "key") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" . | nindent 8 }}
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ include "rykte.name" . }}-key
      automountServiceAccountToken: true
      {{- include "rykte.runOnce" . | nindent 6 }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init-secret
          image: {{ include "rykte.image" . | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [rykte, init-secret, {{ include "rykte.keySecret" . }}]
          {{- include "rykte.helperResources" . | nindent 10 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" . | nindent 12 }}
{{- end }}
