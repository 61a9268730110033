{{/* Refuses combinations that can't work, so that helm shows the reason instead of starting a rollout that hangs. */}}
{{- define "rykte.checks" -}}
{{- $v := .Values -}}
{{- $kubernetes := .Capabilities.KubeVersion.Version -}}
{{- if not $v.image.repository -}}
  {{- fail "image.repository is empty, and only a released chart has a default image: build one (docs/start/kubernetes.md#build-the-image) and set its name, such as --set image.repository=registry.example/rykte" -}}
{{- end -}}
{{- include "rykte.formChecks" . -}}
{{- include "rykte.removedValueChecks" . -}}
{{- if has (toString $v.updateStrategy.maxUnavailable) (list "0" "0%") -}}
  {{- fail "updateStrategy.maxUnavailable is 0, so no pod could be replaced: increase it" -}}
{{- end -}}
{{- /* distributions/bottlerocket.yaml removes the default, so that the operator has to decide. */ -}}
{{- if kindIs "invalid" $v.access.open -}}
  {{- fail "access.open is not set. On Bottlerocket, containerd can neither send the mirror's token nor verify the mirror, so the mirrors must be open. Then every pod can get each private image of the cluster whose digest it knows, without its pull secret, and a pod or Service that takes the mirror's port gets other pods' pull secrets (SECURITY.md). If you accept that, add --set access.open=true. On other nodes, set it to false" -}}
{{- end -}}
{{- if eq $v.access.kind "hostNetwork" -}}
  {{- if eq $v.gossip.engine "serf" -}}
    {{- fail "gossip.engine serf can't be used with access.kind hostNetwork, because every process on the node could use the agent's RPC port and read the gossip key: set gossip.engine to swim, or access.kind to hostPort" -}}
  {{- end -}}
  {{- if and $v.networkPolicy.enabled $v.networkPolicy.metricsFrom -}}
    {{- fail "networkPolicy.metricsFrom has no effect with access.kind hostNetwork, because no NetworkPolicy applies there: remove it, and protect ports.metrics with the nodes' firewall" -}}
  {{- end -}}
{{- end -}}
{{- $ports := list $v.ports.registry $v.ports.metrics $v.ports.gossip -}}
{{- if ne (len (uniq $ports)) 3 -}}
  {{- fail (printf "ports.registry, ports.metrics and ports.gossip must differ, not %v" $ports) -}}
{{- end -}}
{{- if has (dir $v.containerd.socket) (list "/" "/run" "/var/run") -}}
  {{- fail (printf "the directory of containerd.socket %s can't be mounted, because it contains the sockets of other programs too: configure containerd to use a directory of its own" $v.containerd.socket) -}}
{{- end -}}
{{- if not (or $v.containerd.hosts.upstream $v.resolveTags) -}}
  {{- fail "containerd.hosts.upstream and resolveTags are both false, so no tag could be resolved: set one of them to true" -}}
{{- end -}}
{{- range $name := list "immutableTags" "staleTags" -}}
  {{- if and (get $v $name) (not $v.resolveTags) -}}
    {{- fail (printf "%s has no effect if resolveTags is false: remove one of them" $name) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.topology.poolLabels (not (and (include "rykte.readsPool" .) $v.containerd.hosts.write)) -}}
  {{- fail "topology.poolLabels has no effect if topology.poolFromAPI or containerd.hosts.write is false: remove it, or set both to true" -}}
{{- end -}}
{{- if and $v.gossip.key $v.gossip.existingSecret -}}
  {{- fail "gossip.key and gossip.existingSecret are both set: remove one of them" -}}
{{- end -}}
{{- if eq $v.gossip.engine "serf" -}}
  {{- if not $v.gossip.serf.image.repository -}}
    {{- fail "gossip.engine serf needs gossip.serf.image.repository: an image with the program `serf`" -}}
  {{- end -}}
  {{- if semverCompare "<1.29.0-0" $kubernetes -}}
    {{- fail (printf "gossip.engine serf needs Kubernetes 1.29 (sidecar containers), but this is %s: use swim" $kubernetes) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.grafanaDashboard.enabled (eq $v.grafanaDashboard.mode "operator") (not $v.grafanaDashboard.operator.instanceSelector) -}}
  {{- fail "grafanaDashboard.mode operator needs grafanaDashboard.operator.instanceSelector: labels of the Grafana that should show the dashboard" -}}
{{- end -}}
{{- end }}

{{/* Checks the form of values for which the schema's error would not name the fix. */}}
{{- define "rykte.formChecks" -}}
{{- $v := .Values -}}
{{- range $name, $repository := dict "image" $v.image.repository "gossip.serf.image" (dig "serf" "image" "repository" "" $v.gossip) -}}
  {{- if regexMatch "://|@|:[^/]*$" $repository -}}
    {{- fail (printf "%s.repository %s must be only the image's name, without https://, tag or digest: set %s.tag or %s.digest" $name $repository $name $name) -}}
  {{- end -}}
{{- end -}}
{{- range $name := list "commonLabels" "podLabels" -}}
  {{- range $label := list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" "helm.sh/chart" -}}
    {{- if hasKey (get $v $name | default dict) $label -}}
      {{- fail (printf "%s can't set %s, because the chart and `kubectl rykte` find the mirrors' pods by that label: use another key" $name $label) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if not (hasSuffix "/rykte" $v.startupTaint.key) -}}
  {{- fail (printf "startupTaint.key %s must end in /rykte, because the doctor and the alerts find a blocked node by that: write a key such as readiness.k8s.io/rykte" $v.startupTaint.key) -}}
{{- end -}}
{{- if contains ":" $v.containerd.hosts.certsDir -}}
  {{- fail (printf "containerd.hosts.certsDir %s must be one directory, not a list: give the first directory of containerd's config_path" $v.containerd.hosts.certsDir) -}}
{{- end -}}
{{- range $name := list "upgrade" "uninstall" -}}
  {{- $timeout := (get $v $name | default dict).timeout -}}
  {{- if not (or (kindIs "invalid" $timeout) (regexMatch "^([0-9]+(\\.[0-9]+)?(ms|s|m|h))+$" (toString $timeout))) -}}
    {{- fail (printf "%s.timeout %v is not a duration: write a number and s, m or h, such as 90s or 10m" $name $timeout) -}}
  {{- end -}}
{{- end -}}
{{- if and (kindIs "string" $v.upload.rate) (not (regexMatch "^[0-9]{1,9}(B|kB|MB|GB)?$" (toString $v.upload.rate))) -}}
  {{- fail (printf "upload.rate %s is not a number of bytes: write a whole number and kB, MB or GB, such as 25MB, or 0" $v.upload.rate) -}}
{{- end -}}
{{- $label := "[A-Za-z0-9]([A-Za-z0-9_-]*[A-Za-z0-9])?" -}}
{{- $port := ":([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])" -}}
{{- $host := printf "((localhost|%s(\\.%s)+)(%s)?|%s%s)" $label $label $port $label $port -}}
{{- $prefix := printf "^(\\*|(https?://)?%s(/[a-z0-9]+((\\.|__?|-+)[a-z0-9]+)*)*/?)$" $host -}}
{{- $prefixAdvice := "write a registry or repository such as registry.example/team, without a tag. * alone means all registries" -}}
{{- range list
  (list "mirroredRegistries" $v.mirroredRegistries (printf "^(_default|(https?://)?%s)$" $host) "write a host such as registry.example:5000, without a path. An empty list means all registries")
  (list "strictRegistries" $v.strictRegistries $prefix $prefixAdvice)
  (list "sharedRegistries" $v.sharedRegistries $prefix $prefixAdvice)
  (list "topology.poolLabels" $v.topology.poolLabels "^([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$" "write the key of one label, such as example.com/node-group, without a value")
  (list "containerd.hosts.additionalMirrors" $v.containerd.hosts.additionalMirrors "^https?://\\S+( +\\{.*\\})?$" "write a URL such as https://harbor.example/v2/hub")
-}}
  {{- $check := . -}}
  {{- range index $check 1 -}}
    {{- if not (regexMatch (index $check 2) .) -}}
      {{- fail (printf "%s has the invalid entry %s: %s" (index $check 0) . (index $check 3)) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $name := list "mirroredRegistries" "strictRegistries" "sharedRegistries" -}}
  {{- range get $v $name | default list -}}
    {{- $entryHost := regexReplaceAll "^https?://|[:/].*" (lower .) "" -}}
    {{- $isOfDockerHub := or (hasSuffix ".docker.io" $entryHost) (eq $entryHost "hub.docker.com") -}}
    {{- if and $isOfDockerHub (not (regexMatch "^(index|registry|registry-1)\\.docker\\.io$" $entryHost)) -}}
      {{- fail (printf "%s has the invalid entry %s: write docker.io for Docker Hub" $name .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $name, $patterns := dict "registryFilters" $v.registryFilters "immutableTags" (compact (list $v.immutableTags)) "staleTags" (compact (list $v.staleTags)) -}}
  {{- range $pattern := $patterns -}}
    {{- with include "rykte.patternMistake" $pattern -}}
      {{- fail (printf "%s has the invalid entry '%s': %s" $name (replace "\n" `\n` $pattern) .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- /* The mirror gets the filters in one variable, which it splits at blanks. */ -}}
{{- range $v.registryFilters -}}
  {{- if regexMatch "\\s" . -}}
    {{- fail (printf "registryFilters has the invalid entry %q: write it without blanks and line breaks" .) -}}
  {{- end -}}
{{- end -}}
{{- if not (regexMatch "^(([A-Za-z0-9+/]{22}==|[A-Za-z0-9+/]{32}|[A-Za-z0-9+/]{43}=)(\\n|$))*$" ($v.gossip.key | default "")) -}}
  {{- fail "gossip.key has a line that is not a key: write keys from `rykte keygen`, one per line" -}}
{{- end -}}
{{- end }}

{{/*
Refuses values that only older charts support. `--reuse-values` brings their defaults along, so these must pass, here and in the schema.
*/}}
{{- define "rykte.removedValueChecks" -}}
{{- $v := .Values -}}
{{- $replacements := list -}}
{{- if eq $v.access.kind "nodePort" -}}
  {{- $replacements = append $replacements "access.kind=hostPort" -}}
{{- end -}}
{{- if not (has (toString ($v.updateStrategy.maxSurge | default 0)) (list "0" "0%")) -}}
  {{- $replacements = append $replacements "updateStrategy.maxSurge=0" -}}
{{- end -}}
{{- if $v.containerd.hosts.mirrorURL -}}
  {{- $replacements = append $replacements "containerd.hosts.mirrorURL=" -}}
{{- end -}}
{{- with $replacements -}}
  {{- fail (printf "access.kind nodePort, updateStrategy.maxSurge and containerd.hosts.mirrorURL are no longer supported, because containerd must use its own node's mirror: remove them from your values, or add --set %s. If hostPorts don't work in your cluster, set access.kind to hostNetwork. ports.gossip is then a port of the node, so change it if MetalLB runs there, which also uses 7946" (join "," .)) -}}
{{- end -}}
{{- end }}
