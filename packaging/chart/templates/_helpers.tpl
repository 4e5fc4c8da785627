{{- define "kvraft.scheme" -}}
{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* The domain of the servers' pods. Kubernetes expands the variable. */}}
{{- define "kvraft.domain" -}}
{{ .Release.Name }}-peers.$(POD_NAMESPACE).svc
{{- end }}

{{- define "kvraft.initialCluster" -}}
{{- range $index := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $.Release.Name $index }}
{{- if $index }},{{ end }}
{{- $pod }}={{ include "kvraft.scheme" $ }}://{{ $pod }}.{{ include "kvraft.domain" $ }}:2380
{{- end }}
{{- end }}

{{- define "kvraft.endpoints" -}}
{{- range $index := until (int .Values.replicas) }}
{{- if $index }},{{ end }}
{{- include "kvraft.scheme" $ }}://{{ $.Release.Name }}-{{ $index }}.{{ include "kvraft.domain" $ }}:2379
{{- end }}
{{- end }}

{{/* The port for probes and metrics, which never has TLS. */}}
{{- define "kvraft.metricsPort" -}}
{{ if .Values.tls.secretName }}metrics{{ else }}client{{ end }}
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
  runAsUser: 2379
  runAsGroup: 2379
  fsGroup: 2379
  seccompProfile: {type: RuntimeDefault}
{{- range $key := list "imagePullSecrets" "nodeSelector" "serviceAccountName" "tolerations" }}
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

{{/* Rejects the combinations of values that the schema cannot explain well. */}}
{{- define "kvraft.validate" -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" .Release.Name) }}
{{- fail "the release's name must start with a letter, and have no dot and at most 52 characters" }}
{{- end }}
{{- with .Values }}
{{- if and .tls.clientCertAuth (not .tls.secretName) }}
{{- fail "tls.clientCertAuth needs tls.secretName" }}
{{- end }}
{{- if and .tls.clientCertAuth .backup.location (not .backup.tlsSecretName) }}
{{- fail "with tls.clientCertAuth, the backup needs a certificate: set backup.tlsSecretName" }}
{{- end }}
{{- if and .restore.at (int64 .restore.revision) }}
{{- fail "set only one of restore.at and restore.revision" }}
{{- end }}
{{- if and (or .restore.at (int64 .restore.revision)) (not .restore.location) }}
{{- fail "restore.at and restore.revision need restore.location" }}
{{- end }}
{{- if and .restore.location (eq (trimSuffix "/" .restore.location) (trimSuffix "/" .backup.location)) }}
{{- fail "a restored cluster cannot continue the old backup: give backup.location a new prefix" }}
{{- end }}
{{- end }}
{{- end }}
