# shellcheck shell=bash
# The chart with TLS, a password and a backup, by the commands of its guide. Runs on the host.

guide=guides/kubernetes.md
helm() { command helm "$@" --timeout 30m; }
in_pod() { kubectl exec -i "$1" -- kvraft "${@:2}" --user root <password; }
has_color() { retry prints "$2" in_pod "$1" get color --print-value-only; }
wait_until_ready() { kubectl wait "pod/$1" --for condition=Ready --timeout 30m; }
# metric POD:PORT NAME
metric() {
  kubectl get --raw "/api/v1/namespaces/default/pods/$1/proxy/metrics" | grep -oP "^$2 \K\d+"
}
restart_counts() { kubectl get pods --selector app=kvraft --output 'jsonpath={..restartCount}'; }

section "installation"
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
follow $guide 'generic kvraft-tls'
follow $guide 'generic kvraft-root'
follow $guide 'generic kvraft-s3'
code_block $guide 'rootPassword: {' |
  sed 's|REGISTRY.*|localhost/kvraft:test|; s|BUCKET|backups|' >values.yaml
echo 'resources: {limits: {memory: 128Mi}}' >>values.yaml
follow $guide 'helm install'
retry in_pod kvraft-0 put color blue
retry prints $((128 << 20)) metric kvraft-0:2381 kvraft_memory_limit_bytes
prints '0 0 0' restart_counts

section "new pods keep the data"
kubectl delete pods --selector app=kvraft
for pod in kvraft-{0..2}; do retry wait_until_ready "$pod"; done
has_color kvraft-0 blue

section "a lost volume is replaced"
retry in_pod kvraft-0 put color green
kubectl delete pvc/data-kvraft-2 pod/kvraft-2
retry wait_until_ready kvraft-2
has_color kvraft-2 green
prints '0 0 0' restart_counts

section "restore"
revision=$(retry metric kvraft-2:2381 etcd_debugging_mvcc_current_revision)
backup=$(kubectl get pods --selector app=kvraft-backup --output name)
retry prints "$revision" metric "${backup#pod/}:2382" kvraft_backup_revision
follow $guide 'helm uninstall'
sed -i '/^backup:/d' values.yaml
code_block $guide 'restore: {' | sed 's|BUCKET|backups|' >>values.yaml
follow $guide 'helm install'
retry kubectl logs kvraft-0 | grep 'restored the backup'
has_color kvraft-1 green
prints '0 0 0' restart_counts
