{{- if (.Values.backup).location }}
{{- $name := print (include "kvraft.name" .) "-backup" }}
{{- $tls := default (dict) .Values.tls -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  # A backup accepts only one writer.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations:
        {{- include "kvraft.annotations" (dict "values" .Values "port" "2382") | nindent 8 }}
    spec:
      {{- include "kvraft.pod" . | nindent 6 }}
      containers:
        - name: backup
          {{- include "kvraft.container" . | nindent 10 }}
          command:
            - kvraft
            - backup
            - --continuous
            - {{ quote .Values.backup.location }}
            - --keep={{ .Values.backup.keep }}
            - --base-every={{ .Values.backup.baseEvery }}
            - --listen-metrics=0.0.0.0:2382
          env:
            {{- include "kvraft.podVariables" . | nindent 12 }}
            - {name: KVRAFT_ENDPOINTS, value: {{ include "kvraft.endpoints" . | quote }}}
            {{- if $tls.secretName }}
            - {name: KVRAFT_CACERT, value: /etc/kvraft/ca/ca.crt}
            {{- end }}
            {{- if $tls.clientCertAuth }}
            - {name: KVRAFT_CERT, value: /etc/kvraft/tls/tls.crt}
            - {name: KVRAFT_KEY, value: /etc/kvraft/tls/tls.key}
            {{- end }}
            {{- with (.Values.rootPassword).secretName }}
            - {name: KVRAFT_USER, value: root}
            - name: KVRAFT_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            {{- end }}
          {{- with (.Values.s3).secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2382}
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            # The same as /readyz, except that an image without that route passes.
            httpGet: {path: "/metrics?ready", port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            {{- include "kvraft.resources" .Values.backup.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $tls.secretName }}
            - {name: ca, mountPath: /etc/kvraft/ca, readOnly: true}
            {{- end }}
            {{- if $tls.clientCertAuth }}
            - {name: tls, mountPath: /etc/kvraft/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if $tls.secretName }}
        - name: ca
          secret:
            secretName: {{ quote $tls.secretName }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- if $tls.clientCertAuth }}
        - name: tls
          secret: {secretName: {{ quote .Values.backup.tlsSecretName }}, defaultMode: 0440}
        {{- end }}
{{- end }}
