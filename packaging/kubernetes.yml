# Generated from packaging/chart by `cargo xtask manifest`.
#
# Three servers in Kubernetes. Clients inside the cluster reach them at kvraft:2379.
#
#   kubectl apply -f packaging/kubernetes.yml
#
# Set `image` to where you have pushed the image. There is no TLS: let in only pods that you trust.
# If your own NetworkPolicies protect the servers, remove the one below, which admits all clients.
# Only the servers may connect to the peer port, where no password applies. Policies add up, so the
# second rule also admits clients that another policy would exclude.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvraft-peers
  labels: {app: kvraft}
spec:
  podSelector:
    matchLabels: {app: kvraft}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 2380}
      from:
        - podSelector:
            matchLabels: {app: kvraft}
    - ports:
        - {port: 2379}
        # For metrics, and for sidecars.
        - {port: 2381, endPort: 65535}
---
# Node drains evict one server at a time, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvraft}
---
apiVersion: v1
kind: Service
metadata:
  name: kvraft
  labels: {app: kvraft}
spec:
  selector: {app: kvraft}
  ports:
    - {name: client, port: 2379}
---
# Gives each server a DNS name, by which its peers find it before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: kvraft-peers
  labels: {app: kvraft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvraft}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvraft
  labels: {app: kvraft}
spec:
  serviceName: kvraft-peers
  replicas: 3
  # A new cluster needs all its servers before the first one is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: kvraft}
  template:
    metadata:
      labels: {app: kvraft}
      annotations:
        prometheus.io/port: "2379"
        prometheus.io/scrape: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 2379
        runAsGroup: 2379
        fsGroup: 2379
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kvraft}
      containers:
        - name: kvraft
          image: kvraft
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/kvraft/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --advertise-client-urls=http://$(POD_NAME).kvraft-peers.$(POD_NAMESPACE).svc:2379
            # A cluster that was founded with short names lists this pod by the second URL. Older
            # images need it to replace a lost volume. Only peers use it, in the same namespace.
            - --initial-advertise-peer-urls=http://$(POD_NAME).kvraft-peers.$(POD_NAMESPACE).svc:2380,http://$(POD_NAME).kvraft-peers:2380
            - --initial-cluster=kvraft-0=http://kvraft-0.kvraft-peers.$(POD_NAMESPACE).svc:2380,kvraft-1=http://kvraft-1.kvraft-peers.$(POD_NAMESPACE).svc:2380,kvraft-2=http://kvraft-2.kvraft-peers.$(POD_NAMESPACE).svc:2380
            - --initial-cluster-token=kubernetes
            # Without this, old revisions fill the volume.
            - --auto-compaction-retention=8h
            # A pod with an empty or damaged volume replaces its old member.
            - --auto-rejoin
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # A server sends its clients back to the Service only while that has a ready pod.
            - {name: ETCD_LOAD_BALANCER, value: "kvraft.$(POD_NAMESPACE).svc:2379"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvraft}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
