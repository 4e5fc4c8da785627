{{/*
Helm removes a section that is set to null, so the templates write `(.Values.section).key`.
With --reuse-values, a value that the previous chart lacked is missing, so its default must be empty.
*/}}

{{- define "kvraft.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "kvraft.scheme" -}}
{{ if (.Values.tls).secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* The domain of the servers' pods. Kubernetes expands the variable. */}}
{{- define "kvraft.domain" -}}
{{ include "kvraft.name" . }}-peers.$(POD_NAMESPACE).svc
{{- end }}

{{- define "kvraft.initialCluster" -}}
{{- range $index := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "kvraft.name" $) $index }}
{{- if $index }},{{ end }}
{{- $pod }}={{ include "kvraft.scheme" $ }}://{{ $pod }}.{{ include "kvraft.domain" $ }}:2380
{{- end }}
{{- end }}

{{- define "kvraft.endpoints" -}}
{{- range $index := until (int .Values.replicas) }}
{{- if $index }},{{ end }}
{{- include "kvraft.scheme" $ }}://{{ include "kvraft.name" $ }}-{{ $index }}.{{ include "kvraft.domain" $ }}:2379
{{- end }}
{{- end }}

{{/* The port for probes and metrics, which never has TLS. */}}
{{- define "kvraft.metricsPort" -}}
{{ if (.Values.tls).secretName }}metrics{{ else }}client{{ end }}
{{- end }}

{{- define "kvraft.podVariables" -}}
- name: POD_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
- name: POD_NAMESPACE
  valueFrom:
    fieldRef: {fieldPath: metadata.namespace}
{{- end }}

{{/* The settings that all pods share. */}}
{{- define "kvraft.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 60
securityContext:
  runAsNonRoot: true
  {{- if not .Values.omitUserIds }}
  runAsUser: 2379
  runAsGroup: 2379
  fsGroup: 2379
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
{{- range $key := list "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName" "tolerations" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. */}}
{{- define "kvraft.container" -}}
image: {{ required "set `image` to the image that you have pushed" .Values.image | toYaml }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A pod's annotations. Takes the chart's values and the port of the metrics. */}}
{{- define "kvraft.annotations" -}}
{{- $defaults := dict "prometheus.io/scrape" "true" "prometheus.io/port" .port }}
{{- merge (dict) (default (dict) .values.podAnnotations) $defaults | toYaml }}
{{- end }}

{{/* Converts a Kubernetes quantity to a number. */}}
{{- define "kvraft.quantity" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $units = merge $units (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60) }}
{{- $unit := regexFind "[a-zA-Z]*$" (toString .) }}
{{- mulf (trimSuffix $unit (toString .)) (get $units $unit | default 1) }}
{{- end }}

{{/* Lowers each request to its limit. Helm adds the default requests to the user's limits. */}}
{{- define "kvraft.resources" -}}
{{- $resources := deepCopy (default (dict) .) }}
{{- $requests := default (dict) $resources.requests }}
{{- range $key, $limit := $resources.limits }}
{{- $request := get $requests $key }}
{{- if and $limit $request (gt (include "kvraft.quantity" $request | float64) (include "kvraft.quantity" $limit | float64)) }}
{{- $_ := set $requests $key $limit }}
{{- end }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/*
Fails if another NetworkPolicy may restrict the servers' clients, because the chart's policy would
admit them all. Without a cluster, as in `helm template`, this finds nothing.
*/}}
{{- define "kvraft.refuseToWidenPolicies" -}}
{{- $name := include "kvraft.name" . }}
{{- range (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace "").items }}
{{- $maySelect := and (ne .metadata.name (print $name "-peers")) (has "Ingress" .spec.policyTypes) }}
{{- range $key, $value := (.spec.podSelector).matchLabels }}
{{- /* Kubernetes adds labels of its own to the pods. */}}
{{- $mayMatch := or (and (eq $key "app") (eq $value $name)) (regexMatch "^(statefulset|apps)[.]kubernetes[.]io/" $key) }}
{{- $maySelect = and $maySelect $mayMatch }}
{{- end }}
{{- range (.spec.podSelector).matchExpressions }}
{{- if and (eq .operator "In") (not (regexMatch "^(statefulset|apps)[.]kubernetes[.]io/" .key)) }}
{{- $maySelect = and $maySelect (eq .key "app") (has $name .values) }}
{{- end }}
{{- end }}
{{- if $maySelect }}
{{- fail (printf "the NetworkPolicy %s may restrict access to the servers, and the chart's policy would admit all clients: list them in networkPolicy.clients, or set networkPolicy.disabled and protect port 2380 yourself" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Rejects the combinations of values that the schema cannot explain well. */}}
{{- define "kvraft.validate" -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" (include "kvraft.name" .)) }}
{{- fail "the release's name, or fullnameOverride, must start with a letter, and have no dot and at most 52 characters" }}
{{- end }}
{{- with .Values }}
{{- if and (.tls).clientCertAuth (not (.tls).secretName) }}
{{- fail "tls.clientCertAuth needs tls.secretName" }}
{{- end }}
{{- if and (.tls).clientCertAuth (.backup).location (not (.backup).tlsSecretName) }}
{{- fail "with tls.clientCertAuth, the backup needs a certificate: set backup.tlsSecretName" }}
{{- end }}
{{- if and (or (.audit).reads (.audit).strict) (not (.audit).log) }}
{{- fail "audit.reads and audit.strict need audit.log" }}
{{- end }}
{{- if and (.restore).at (int64 (.restore).revision) }}
{{- fail "set only one of restore.at and restore.revision" }}
{{- end }}
{{- if and (or (.restore).at (int64 (.restore).revision)) (not (.restore).location) }}
{{- fail "restore.at and restore.revision need restore.location" }}
{{- end }}
{{- if and (.restore).location (eq (trimSuffix "/" (.restore).location) (trimSuffix "/" (default "" (.backup).location))) }}
{{- fail "backup.location equals restore.location, so a rehearsal could take over that backup: clear backup.location until you have removed restore.location" }}
{{- end }}
{{- end }}
{{- end }}
