# `helm test` runs the doctor on every node, and then pulls an image through one of the mirrors.
#
# `helm test --logs` reads the log of each test hook as that of a pod with one container. So there are two pods, they
# stay after a success, and the account is no hook.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rykte.metadata" (list . "test" "-test") | nindent 2 }}
automountServiceAccountToken: false
---
# The DaemonSet says how many nodes the doctor has to check.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rykte.metadata" (list . "test" "-test") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ include "rykte.name" . }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rykte.metadata" (list . "test" "-test") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "rykte.name" . }}-test}
subjects:
  - {kind: ServiceAccount, name: {{ include "rykte.name" . }}-test, namespace: {{ include "rykte.namespace" . }}}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "rykte.immutableMetadata" (list . "test" "-test" (include "rykte.doctorTest" .)) | nindent 2 }}
  {{- include "rykte.testHook" "0" | nindent 2 }}
{{ include "rykte.doctorTest" . }}
{{- if not (include "rykte.testImageIsRefused" .) }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "rykte.immutableMetadata" (list . "test" "-test-pull" (include "rykte.pullTest" .)) | nindent 2 }}
  {{- include "rykte.testHook" "1" | nindent 2 }}
{{ include "rykte.pullTest" . }}
{{- end }}

{{- define "rykte.testHook" -}}
annotations:
  helm.sh/hook: test
  helm.sh/hook-weight: {{ . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation
  # Makes Helm 3.18 and later show the findings.
  helm.sh/hook-output-log-policy: hook-failed
{{- end }}

{{- define "rykte.doctorTest" -}}
spec:
  serviceAccountName: {{ include "rykte.name" . }}-test
  automountServiceAccountToken: true
  {{- include "rykte.testPod" . | nindent 2 }}
  containers:
    - name: doctor
      command: [rykte, doctor]
      args:
        - --nodes={{ include "rykte.name" . }}-peers:{{ .Values.ports.registry }}
        - --daemonset={{ include "rykte.name" . }}
        - --timeout=60
        {{- if eq .Values.access.kind "hostNetwork" }}
        - --gossip-port={{ .Values.ports.gossip }}
        {{- end }}
        - --key-file=/etc/rykte/cluster-key/keys
      {{- include "rykte.testContainer" . | nindent 6 }}
{{- end }}

{{- define "rykte.pullTest" -}}
spec:
  automountServiceAccountToken: false
  {{- include "rykte.testPod" . | nindent 2 }}
  containers:
    - name: pull
      command: [rykte, explain, --measure]
      args:
        - {{ include "rykte.image" . | quote }}
        - --mirror=http://{{ include "rykte.name" . }}-peers:{{ .Values.ports.registry }}
        - --key-file=/etc/rykte/cluster-key/keys
        {{- /* A node pulls Rykte's image before its mirror runs, so containerd may have discarded the layers. */}}
        - --no-layers
      {{- include "rykte.testContainer" . | nindent 6 }}
{{- end }}

{{- define "rykte.testPod" -}}
restartPolicy: Never
{{ include "rykte.runOnce" . }}
securityContext:
  supplementalGroups: [0]
  seccompProfile: {type: RuntimeDefault}
volumes:
  {{- include "rykte.keyVolume" . | nindent 2 }}
{{- end }}

{{- define "rykte.testContainer" -}}
image: {{ include "rykte.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  {{- include "rykte.guestSecurityContext" . | nindent 2 }}
volumeMounts:
  {{- include "rykte.keyMount" . | nindent 2 }}
{{- end }}
