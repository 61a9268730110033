# Runs the doctor on every node, and pulls an image through one of the mirrors.
apiVersion: v1
kind: Pod
metadata:
  {{- include "rykte.immutableMetadata" (list . "test" "-test" (include "rykte.testPod" .)) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    # Makes Helm 3.18 and later show the findings.
    helm.sh/hook-output-log-policy: hook-failed
{{ include "rykte.testPod" . }}

{{- define "rykte.testPod" -}}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "rykte.runOnce" . | nindent 2 }}
  securityContext:
    supplementalGroups: [0]
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: doctor
      image: {{ include "rykte.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [rykte, doctor]
      args:
        - --nodes={{ include "rykte.name" . }}-peers:{{ .Values.ports.registry }}
        - --timeout=60
        - --key-file=/etc/rykte/cluster-key/keys
      securityContext:
        {{- include "rykte.guestSecurityContext" . | nindent 8 }}
      volumeMounts:
        {{- include "rykte.keyMount" . | nindent 8 }}
    {{- if not (include "rykte.testImageIsRefused" .) }}
    - name: pull
      image: {{ include "rykte.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [rykte, explain, --measure]
      args:
        - {{ include "rykte.image" . | quote }}
        - --mirror=http://{{ include "rykte.name" . }}-peers:{{ .Values.ports.registry }}
        - --key-file=/etc/rykte/cluster-key/keys
        {{- /* A node pulls Rykte's image before its mirror runs, so containerd may have discarded the layers. */}}
        - --no-layers
      securityContext:
        {{- include "rykte.guestSecurityContext" . | nindent 8 }}
      volumeMounts:
        {{- include "rykte.keyMount" . | nindent 8 }}
    {{- end }}
  volumes:
    {{- include "rykte.keyVolume" . | nindent 4 }}
{{- end }}
