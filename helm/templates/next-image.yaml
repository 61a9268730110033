{{- $v := .Values }}
{{- if include "rykte.needsOwnMirror" . }}
{{- $name := printf "%s-next-image" (include "rykte.name" .) }}
{{- $image := include "rykte.image" . }}
{{- /* After `--reuse-values`, a release that is older than this value lacks it. */}}
{{- $timeout := ($v.upgrade | default dict).timeout | default "4m" }}
{{- $events := dict "upgrade" "pre-upgrade" "rollback" "pre-rollback" }}
{{- /*
Helm uninstalls with the hooks of the latest revision, even if that is a refused upgrade whose image the nodes lack. They would stop all
mirrors, and restore no file. So these hooks run before the uninstall too, which also deletes what a failed run has left. Tools that
render without the cluster have no revisions.
*/}}
{{- if and $v.uninstall.enabled $v.containerd.hosts.write (not (include "rykte.withoutCluster" .)) }}
{{- $_ := set $events "uninstall" "pre-delete" }}
{{- end }}
{{- $allEvents := values $events | sortAlpha }}
{{- /*
A Job with the next image can't say that this image is missing. So before an upgrade, it gets that of the running mirrors if possible.
Helm renders the hooks of a rollback and an uninstall long before they run, so those can't know the running image.
*/}}
{{- $runningImage := include "rykte.runningImage" (lookup "apps/v1" "DaemonSet" (include "rykte.namespace" .) (include "rykte.name" .)) }}
# In an air gap, a node gets the next mirror's image only through the mirror that an upgrade or a rollback stops. So a DaemonSet pulls
# the image on every node first, and a Job waits for it. If that fails, Helm changes nothing, and keeps the Job for its log.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rykte.metadata" (list . "next-image" "-next-image") | nindent 2 }}
  annotations:
    {{- include "rykte.nextImageHook" (list $allEvents -1) | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rykte.metadata" (list . "next-image" "-next-image") | nindent 2 }}
  annotations:
    {{- include "rykte.nextImageHook" (list $allEvents -1) | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rykte.metadata" (list . "next-image" "-next-image") | nindent 2 }}
  annotations:
    {{- include "rykte.nextImageHook" (list $allEvents -1) | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ include "rykte.namespace" . }}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "rykte.metadata" (list . "next-image" "-next-image") | nindent 2 }}
  annotations:
    {{- include "rykte.nextImageHook" (list $allEvents 0) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "rykte.selector" . | nindent 6 }}
      app.kubernetes.io/component: next-image
  # With a rolling update, Argo CD would wait for the pods of all nodes, and the Job could not name one that is down.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list . "next-image") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" . | nindent 8 }}
    # No priority class: on a full node, this pod would evict a workload.
    spec:
      automountServiceAccountToken: false
      {{- include "rykte.runOnce" . | fromYaml | merge (dict "tolerations" (list (dict "operator" "Exists"))) | toYaml | nindent 6 }}
      # Otherwise a deleted pod would stay for as long as its node is down.
      terminationGracePeriodSeconds: 0
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: stay
          image: {{ $image | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          command: [catatonit, -P]
          {{- include "rykte.helperResources" . | nindent 10 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" . | nindent 12 }}
---
# Runs if the Job below needs the next image. A pod that lacks its image has no log, so only the name of this Job can say what is wrong.
{{- $job := dict "suffix" "-is-the-image-imported" "weight" 1 "image" $image "timeout" $timeout "command" (list "rykte" "--version") }}
{{- $_ := set $job "events" (without $allEvents (ternary "" "pre-upgrade" (empty $runningImage))) }}
{{ include "rykte.nextImageJob" (list . $job) }}
{{- /* These Jobs have the same name, so that each replaces a failed one. */}}
{{- range $operation, $event := $events }}
{{- $job := dict "suffix" "-next-image" "weight" 2 "image" $image "timeout" $timeout "events" (list $event) }}
{{- if and $runningImage (eq $operation "upgrade") }}
{{- $_ := set $job "image" $runningImage }}
{{- end }}
{{- $_ := set $job "command" (list "rykte" "next-image"
  (print "--before=" $operation)
  (print "--image=" $image)
  (print "--mirrors=" (include "rykte.name" $))
  (print "--daemonset=" $name)
  (print "--timeout=" $timeout)
) }}
---
{{ include "rykte.nextImageJob" (list $ $job) }}
{{- end }}
{{- end }}

{{/* The version of the options of `rykte next-image`. The mirrors' DaemonSet has it as a label, for the chart of the next upgrade. */}}
{{- define "rykte.nextImageVersion" -}}
1
{{- end }}

{{/*
The image of the mirrors' DaemonSet, if it has our `rykte next-image`, and if it runs. After a rollout that is stuck, it may not exist.
usage: include "rykte.runningImage" $daemonSet
*/}}
{{- define "rykte.runningImage" -}}
{{- $hasCommand := eq (dig "metadata" "labels" "rykte/next-image" "" .) (include "rykte.nextImageVersion" .) -}}
{{- $status := .status | default dict -}}
{{- $isCurrent := eq (int $status.observedGeneration) (dig "metadata" "generation" 1 . | int) -}}
{{- $isRolledOut := eq (int $status.updatedNumberScheduled) (int $status.desiredNumberScheduled) -}}
{{- if and $hasCommand $isCurrent $isRolledOut $status.numberReady -}}
  {{- range .spec.template.spec.containers }}{{ if eq .name "mirror" }}{{ .image }}{{ end }}{{ end -}}
{{- end -}}
{{- end }}

{{/* usage: include "rykte.nextImageHook" (list $events $weight) */}}
{{- define "rykte.nextImageHook" -}}
helm.sh/hook: {{ index . 0 | join "," }}
helm.sh/hook-weight: {{ index . 1 | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- end }}

{{/* usage: include "rykte.nextImageJob" (list . $job), where $job has `suffix`, `events`, `weight`, `image`, `command` and `timeout` */}}
{{- define "rykte.nextImageJob" -}}
{{- $job := index . 1 -}}
{{- $spec := include "rykte.nextImageJobSpec" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "rykte.immutableMetadata" (list (index . 0) "next-image" $job.suffix $spec) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ join "," $job.events }}
    helm.sh/hook-weight: {{ quote $job.weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
{{ $spec }}
{{- end }}

{{- define "rykte.nextImageJobSpec" -}}
{{- $root := index . 0 -}}
{{- $job := index . 1 -}}
{{- $pod := include "rykte.runOnce" $root | fromYaml -}}
{{- /*
Kubernetes lets a pod tolerate a node that is down for five minutes, and the scheduler then chooses such a node too. It adds no
toleration for a key that the pod names itself, so we name them with a value that the taints don't have.
*/ -}}
{{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" -}}
  {{- $_ := set $pod "tolerations" (append $pod.tolerations (dict "key" . "value" "never" "effect" "NoExecute")) -}}
{{- end -}}
{{- /* The scheduler likes an empty node best. But a new node is the likeliest to have neither the image nor a mirror that works. */ -}}
{{- $nodes := $pod.affinity.nodeAffinity -}}
{{- $preferences := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $isControlPlane := dict "matchExpressions" (list (dict "key" "node-role.kubernetes.io/control-plane" "operator" "Exists")) -}}
{{- $_ := set $nodes $preferences (append (get $nodes $preferences | default list) (dict "weight" 100 "preference" $isControlPlane)) -}}
spec:
  backoffLimit: 0
  # Ends a pod that can't start. In all other cases the command itself ends earlier, so that its log is kept.
  activeDeadlineSeconds: {{ add (include "rykte.seconds" $job.timeout) 30 }}
  # A failed Job would stay for ever after a rollback to a revision without these hooks.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "rykte.labels" (list $root "next-image-wait") | nindent 8 }}
      annotations:
        {{- include "rykte.noInjection" $root | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ include "rykte.name" $root }}-next-image
      automountServiceAccountToken: true
      {{- toYaml $pod | nindent 6 }}
      # A Job does not end while its pod is terminating, which never finishes if the node has died meanwhile.
      terminationGracePeriodSeconds: 0
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: wait
          image: {{ quote $job.image }}
          imagePullPolicy: {{ $root.Values.image.pullPolicy }}
          command: {{ toJson $job.command }}
          {{- include "rykte.helperResources" $root | nindent 10 }}
          securityContext:
            {{- include "rykte.guestSecurityContext" $root | nindent 12 }}
{{- end }}
