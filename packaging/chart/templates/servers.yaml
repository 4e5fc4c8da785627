{{- include "kvraft.validate" . }}
{{- $name := include "kvraft.name" . }}
{{- $tls := (.Values.tls).secretName }}
{{- $restore := (.Values.restore).location }}
{{- $scheme := include "kvraft.scheme" . }}
{{- $url := printf "%s://$(POD_NAME).%s" $scheme (include "kvraft.domain" .) }}
{{- $retention := .Values.autoCompactionRetention }}
{{- /* Helm reads a file's numbers as floats, and would print a million as 1e+06. */}}
{{- if kindIs "float64" $retention }}{{ $retention = int64 $retention }}{{ end }}
{{- $metricsPort := include "kvraft.metricsPort" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # A new cluster needs all its servers before the first one is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations:
        {{- include "kvraft.annotations" (dict "values" .Values "port" (ternary "2379" "2381" (not $tls))) | nindent 8 }}
    spec:
      {{- include "kvraft.pod" . | nindent 6 }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
        {{- end }}
      containers:
        - name: kvraft
          {{- include "kvraft.container" . | nindent 10 }}
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/kvraft/data
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --advertise-client-urls={{ $url }}:2379
            {{- if $tls }}
            - --initial-advertise-peer-urls={{ $url }}:2380
            {{- else }}
            # A cluster that was founded with short names lists this pod by the second URL. Older
            # images need it to replace a lost volume. Only peers use it, in the same namespace.
            - --initial-advertise-peer-urls={{ $url }}:2380,http://$(POD_NAME).{{ $name }}-peers:2380
            {{- end }}
            - --initial-cluster={{ include "kvraft.initialCluster" . }}
            - --initial-cluster-token=kubernetes
            # Without this, old revisions fill the volume.
            - --auto-compaction-retention={{ $retention }}
            {{- if gt (int .Values.replicas) 1 }}
            # A pod with an empty or damaged volume replaces its old member.
            - --auto-rejoin
            {{- end }}
            {{- /* An image that cannot restore must not create an empty cluster instead. */}}
            {{- if or $restore (eq .Values.initialClusterState "existing") }}
            - --initial-cluster-state=existing
            {{- end }}
            {{- if $tls }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --cert-file=/etc/kvraft/tls/tls.crt
            - --key-file=/etc/kvraft/tls/tls.key
            - --peer-cert-file=/etc/kvraft/tls/tls.crt
            - --peer-key-file=/etc/kvraft/tls/tls.key
            - --peer-trusted-ca-file=/etc/kvraft/tls/ca.crt
            - {{ print "--peer-cert-allowed-cn=" (default $name (.Values.tls).commonName) | quote }}
            {{- end }}
            {{- if (.Values.tls).clientCertAuth }}
            - --trusted-ca-file=/etc/kvraft/tls/ca.crt
            - --client-cert-auth
            {{- end }}
            {{- with (.Values.audit).log }}
            - {{ print "--audit-log=" . | quote }}
            {{- /* Images differ in their default. A missing value means true. */}}
            - --audit-log-strict={{ ne (toString $.Values.audit.strict) "false" }}
            {{- end }}
            {{- with (.Values.audit).reads }}
            - {{ print "--audit-log-reads=" (join "," .) | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "kvraft.podVariables" . | nindent 12 }}
            # A server sends its clients back to the Service only while that has a ready pod.
            - {name: ETCD_LOAD_BALANCER, value: "{{ $name }}.$(POD_NAMESPACE).svc:2379"}
            {{- with (.Values.rootPassword).secretName }}
            - name: ETCD_ROOT_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            {{- end }}
            {{- if $restore }}
            # Unlike flags, these do not keep an older image from starting on its data.
            - {name: ETCD_RESTORE_FROM, value: {{ quote $restore }}}
            {{- with .Values.restore.at }}
            - {name: ETCD_RESTORE_AT, value: {{ quote . }}}
            {{- end }}
            {{- with int64 .Values.restore.revision }}
            - {name: ETCD_RESTORE_REVISION, value: {{ quote . }}}
            {{- end }}
            {{- end }}
            {{- with int .Values.holdClusterVersion }}
            - {name: KVRAFT_HOLD_CLUSTER_VERSION, value: {{ quote . }}}
            {{- end }}
            {{- if $tls }}
            # For commands that `kubectl exec` runs.
            - {name: KVRAFT_ENDPOINTS, value: "{{ $url }}:2379"}
            - {name: KVRAFT_CACERT, value: /etc/kvraft/tls/ca.crt}
            - {name: KVRAFT_CERT, value: /etc/kvraft/tls/tls.crt}
            - {name: KVRAFT_KEY, value: /etc/kvraft/tls/tls.key}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- if and $restore (.Values.s3).secretName }}
          envFrom:
            - secretRef: {name: {{ quote .Values.s3.secretName }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            {{- if $tls }}
            - {name: metrics, containerPort: 2381}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: {{ $metricsPort }}}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: {{ $metricsPort }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: {{ $metricsPort }}}
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            {{- include "kvraft.resources" .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvraft}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/kvraft/tls, readOnly: true}
            {{- end }}
            {{- if $restore }}
            - {name: tmp, mountPath: /tmp}
            {{- end }}
      {{- if or $tls $restore }}
      volumes:
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ quote $tls }}, defaultMode: 0440}
        {{- end }}
        {{- if $restore }}
        - {name: tmp, emptyDir: {}}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with (.Values.storage).className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ required "set storage.size" (.Values.storage).size }}}
