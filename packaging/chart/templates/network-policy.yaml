{{- if not (.Values.networkPolicy).disabled }}
{{- $name := include "kvraft.name" . }}
{{- $clients := (.Values.networkPolicy).clients }}
{{- if not $clients }}{{ include "kvraft.refuseToWidenPolicies" . }}{{ end -}}
# Only the servers may connect to the peer port, where no password applies. Policies add up, so the
# second rule also admits clients that another policy would exclude.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-peers
  labels: {app: {{ $name }}}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 2380}
      from:
        - podSelector:
            matchLabels: {app: {{ $name }}}
    - ports:
        - {port: 2379}
        # For metrics, and for sidecars.
        - {port: 2381, endPort: 65535}
      {{- with $clients }}
      from:
        - podSelector:
            matchExpressions:
              - {key: app, operator: In, values: [{{ $name }}, {{ $name }}-backup]}
        {{- range . }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
{{- end }}
