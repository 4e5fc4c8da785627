{{- if .Values.disruptionBudget }}
# Node drains evict one server at a time, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvraft.name" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ include "kvraft.name" . }}}
{{- end }}
