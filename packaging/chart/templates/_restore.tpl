{{/* The init container that restores an empty volume. */}}
{{- define "kvraft.restore" -}}
{{- $point := list .Values.restore.location }}
{{- with .Values.restore.at }}{{ $point = append $point (print "--at=" .) }}{{ end }}
{{- with int64 .Values.restore.revision }}{{ $point = append $point (print "--revision=" .) }}{{ end -}}
- name: restore
  {{- include "kvraft.container" . | nindent 2 }}
  command:
    - bash
    - -c
    - |
      {{- .Files.Get "restore.sh" | trim | nindent 6 }}
    - restore
    {{- toYaml $point | nindent 4 }}
    - --name=$(POD_NAME)
    - --initial-cluster={{ include "kvraft.initialCluster" . }}
    - --initial-cluster-token=kubernetes
    # Clients may have seen revisions that are newer than the backup.
    - --bump-revision=1000000000
  env:
    {{- include "kvraft.podVariables" . | nindent 4 }}
    - {name: RESTORE_POINT, value: {{ join " " $point | quote }}}
    - name: PROBE_ADDRESSES
      value: >-
        {{- range until (int .Values.replicas) }}
        {{ $.Release.Name }}-{{ . }}.{{ include "kvraft.domain" $ }}:{{ if $.Values.tls.secretName }}2381{{ else }}2379{{ end }}
        {{- end }}
  {{- with .Values.s3.secretName }}
  envFrom:
    - secretRef: {name: {{ quote . }}}
  {{- end }}
  resources:
    {{- toYaml .Values.resources | nindent 4 }}
  volumeMounts:
    - {name: data, mountPath: /var/lib/kvraft}
    - {name: tmp, mountPath: /tmp}
{{- end }}
