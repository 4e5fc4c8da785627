# A sweep of the simulator in eight pods. Each pod prints the summary of one shard.
#
#   kubectl apply -f packaging/simulation-job.yml
#   kubectl get job kvraft-sim --watch
#   kubectl logs --selector job-name=kvraft-sim --tail=-1 > shards.json
#   kvraft sim --merge shards.json
#
# Set `image` to where you have pushed the image. Needs Kubernetes 1.29 or newer.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvraft-sim
  labels: {app: kvraft-sim}
spec:
  completionMode: Indexed
  # Must equal SHARDS below.
  completions: 8
  parallelism: 8
  # A failed shard does not stop the others. It is not retried, because it would fail again.
  backoffLimitPerIndex: 0
  template:
    metadata:
      labels: {app: kvraft-sim}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 2379
        runAsGroup: 2379
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: sim
          image: kvraft
          # Kubernetes numbers the pods from 0, and --shard from 1.
          command:
            - sh
            - -c
            - >-
              exec kvraft sim --seeds "$SEEDS" --shard "$((JOB_COMPLETION_INDEX + 1))/$SHARDS"
              --jobs 1 --stats --json $OPTIONS
          env:
            - {name: SEEDS, value: "0..10000"}
            - {name: SHARDS, value: "8"}
            # Further options of `kvraft sim`, such as "--profile disk".
            - {name: OPTIONS, value: ""}
          resources:
            requests: {cpu: "1", memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
