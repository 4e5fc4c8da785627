# The objects of revert_test.go. Those with the label `base` are deleted only indirectly.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {base: "yes"}}}
  - {apiVersion: v1, kind: Node, metadata: {name: worker}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {color: blue}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}
  - {apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: secret}}
  - {apiVersion: v1, kind: Secret, metadata: {name: owned, labels: {base: "yes"}}}
  - apiVersion: v1
    kind: Secret
    type: kubernetes.io/service-account-token
    metadata:
      name: token
      labels: {base: "yes"}
      annotations: {kubernetes.io/service-account.name: robot}
  - {apiVersion: example.com/v1, kind: Widget, metadata: {name: gear}}
  - {apiVersion: v1, kind: Event, metadata: {name: note}, involvedObject: {namespace: shop}}
  - apiVersion: v1
    kind: Service
    metadata: {name: web}
    spec: {type: NodePort, clusterIP: 10.0.0.9, selector: {app: web}, ports: [{port: 80}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: alone}
    spec: &pod {containers: [{name: main, image: none}], tolerations: [{operator: Exists}]}
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 2
      selector: {matchLabels: {app: web}}
      template: {metadata: {labels: {app: web}}, spec: *pod}
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: db}
    spec:
      selector: {matchLabels: {app: db}}
      template: {metadata: {labels: {app: db}}, spec: *pod}
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: agent}
    spec:
      selector: {matchLabels: {app: agent}}
      template: {metadata: {labels: {app: agent}}, spec: *pod}
  - apiVersion: batch/v1
    kind: Job
    metadata: {name: batch}
    spec: &job {template: {spec: {<<: *pod, restartPolicy: Never}}}
  - apiVersion: batch/v1
    kind: CronJob
    metadata: {name: yearly}
    spec: {schedule: "@yearly", suspend: true, jobTemplate: {spec: *job}}
  - {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: manual}, provisioner: none}
  - apiVersion: v1
    kind: PersistentVolume
    metadata: {name: disk}
    spec:
      accessModes: [ReadWriteOnce]
      capacity: {storage: 1Gi}
      csi: {driver: none, volumeHandle: disk}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - apiVersion: networking.k8s.io/v1
    kind: Ingress
    metadata: {name: web}
    spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
  - {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}}
  - {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: reader}}
  - {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: reader}}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: reader}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
  - {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}}
  - apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: web}
    spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
  - {apiVersion: v1, kind: ResourceQuota, metadata: {name: small}, spec: {hard: {pods: 99}}}
