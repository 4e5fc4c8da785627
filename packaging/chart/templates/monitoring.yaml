{{- $name := include "kvraft.name" . }}
{{- if (.Values.monitoring).podMonitor }}
{{- /* The alert rules expect these job names, and the label `cluster`. */}}
{{- $targets := list (dict "app" $name "job" "etcd" "port" (include "kvraft.metricsPort" .)) }}
{{- if (.Values.backup).location }}
{{- $targets = append $targets (dict "app" (print $name "-backup") "job" "kvraft-backup" "port" "metrics") }}
{{- end }}
{{- range $targets }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .app }}
  labels: {{ toJson ($.Values.monitoring).labels }}
spec:
  selector:
    matchLabels: {app: {{ .app }}}
  podMetricsEndpoints:
    - port: {{ .port }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ .job }}}
        - {action: replace, targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ $name }}}
        # Unlike its address, a server's name survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- with (.Values.monitoring).rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson ($.Values.monitoring).labels }}
spec:
  groups:
    {{- required "monitoring.rules must be the contents of alerts.yml: use --set-file" (fromYaml .).groups | toYaml | nindent 4 }}
{{- end }}
