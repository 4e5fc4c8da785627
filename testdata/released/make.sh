#!/usr/bin/env bash
# make.sh PROGRAM COMMIT: writes COMMIT.tar.gz into the current folder, with data that PROGRAM wrote.
# It needs etcd, etcdctl, SeaweedFS's weed, curl, ip, Python, and user namespaces.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --map-root-user --mount --net "$0" "$@"
ip link set lo up
kvraft=$(realpath "$1") commit=$2 archive=$PWD/$2.tar.gz
work=$(mktemp -d) pids=() store=()
trap 'kill -9 "${pids[@]}" "${store[@]}" 2>/dev/null || true; umount -l "$work/$commit"/m?; rm -rf "$work"' EXIT
mkdir "$work/$commit" && cd "$work/$commit"
for n in 1 2 3; do mkdir m$n && mount -t tmpfs -o size=512m,mode=700 tmpfs m$n; done
export KVRAFT_ENDPOINTS=127.0.0.1:26310 ETCDCTL_ENDPOINTS=127.0.0.1:26310
export AWS_ACCESS_KEY_ID=test-key AWS_SECRET_ACCESS_KEY=test-secret
export AWS_ENDPOINT_URL=http://127.0.0.1:8333
objects=http://127.0.0.1:8888/buckets/backups

k() { "$kvraft" "$@" --command-timeout 60s >/dev/null; }
field() { python3 -c "import hashlib, json, sys; it = json.load(sys.stdin); print($1)"; }
revision() { etcdctl get x -w json | field 'it["header"]["revision"]'; }
grant() { etcdctl lease grant 100000 | cut -d' ' -f2; }
digest() {
  etcdctl get '' --prefix -w json --rev "$1" |
    field 'len(it["kvs"]), hashlib.sha256(json.dumps(it["kvs"], sort_keys=True).encode()).hexdigest()'
}
# put_many PREFIX COUNT KEY_PADDING VALUE_PADDING
put_many() {
  for number in $(seq "$2"); do k put "$(printf "$1$number%$3s")" "$(printf "$number%$4s")"; done
}
# await_metric NAME CONDITION: waits for at most 2 minutes on each server.
await_metric() {
  for n in 1 2 3; do
    for _ in $(seq 240); do
      curl -s "127.0.0.1:263${n}0/metrics" | awk "\$1 == \"$1\" && \$2 $2 { ok = 1 } END { exit !ok }" &&
        continue 2
      sleep 0.5
    done
    echo "server $n: timed out waiting for $1 $2" >&2 && return 1
  done
}
# download FOLDER: copies the objects below prod/FOLDER. FOLDER is empty, or ends with a slash.
download() {
  local name
  for name in $(curl -sf -H 'Accept: application/json' "$objects/prod/$1" |
    field '*(e["FullPath"].split("/")[-1] + "/" * (e["Mode"] >> 31) for e in it["Entries"])'); do
    case $name in
      */) download "$1$name" ;;
      *) curl -sf --create-dirs -o "bucket/$1$name" "$objects/prod/$1$name" ;;
    esac
  done
}
# A small journal and reserve keep the archive small.
start() {
  pids=()
  for n in 1 2 3; do
    "$kvraft" server --name m$n --data-dir m$n \
      --listen-client 127.0.0.1:263${n}0 --listen-peer 127.0.0.1:263${n}1 --flight-recorder off \
      --log-level error --set bcrypt-cost=4 --set limits.disk-reserve=1MiB \
      --set limits.journal-segment-size=128KiB --set limits.retained-entries=10 \
      --set member-directory=true --set audit-log=audit/m$n.log "$@" &
    pids+=($!)
  done
  k get x
}

# The cluster begins as etcd, so its ids and its first keys are adopted.
url=http://127.0.0.1:263
for n in 1 2 3; do
  etcd --name m$n --data-dir m$n --initial-cluster m1=${url}11,m2=${url}21,m3=${url}31 \
    --listen-client-urls $url${n}0 --advertise-client-urls $url${n}0 --logger zap --log-level error \
    --listen-peer-urls $url${n}1 --initial-advertise-peer-urls $url${n}1 &
  pids+=($!)
done
k get x
put_many app/ 40 0 2000
k put other value
k put app/empty ''
lease=$(grant)
k put app/leased value --lease "$lease"
sleep 1 && kill "${pids[@]}" && wait
start --initial-cluster m1=127.0.0.1:26311,m2=127.0.0.1:26321,m3=127.0.0.1:26331 \
  --initial-cluster-token etcd-cluster
await_metric etcd_server_has_leader '> 0'
rm -r m?/etcd-before-kvraft
k quota set app/ 1MiB
# An added member leaves a marker file in each journal.
k member add gone --peer 127.0.0.1:26341 --learner
k member remove 127.0.0.1:26341

# 32 MiB of keys move the index to the disk, where it stays after they are gone.
put_many bulk/ 265 128000 0
await_metric kvraft_index_runs '> 0'
k del bulk/ --prefix
# A compaction keeps the deletions of its own revision.
k put other newer
compacted=$(revision)
k compact "$compacted" --physical
await_metric kvraft_index_size_bytes '< 1000000'
put_many app/ 40 0 2001
k del app/7
put_many long/ 12 128000 0
for n in 1 2 3; do ETCDCTL_ENDPOINTS=127.0.0.1:263${n}0 etcdctl defrag --command-timeout 60s; done

k user add root:secret
k user grant-role root root
k role add app
k role grant-permission app readwrite app/ --prefix
k user add app:app
k user grant-role app app
k auth enable
export KVRAFT_USER=root:secret ETCDCTL_USER=root:secret
# Wait for a checkpoint. Everything after the restart is only in the journal.
sleep 3 && kill "${pids[@]}" && wait
start --set limits.checkpoint-interval=1h

mkdir "$work/store"
env -C "$work/store" weed -logtostderr server -dir=. -s3 -ip=127.0.0.1 -master.telemetry=false \
  -master.peers=none -volume.max=100 -volume.minFreeSpace=0 -filer.localSocket=filer.sock \
  -s3.localSocket=s3.sock 2>"$work/store/log" &
store=($!)
curl -sf --retry 60 --retry-delay 1 --retry-all-errors -o /dev/null -X PUT -d 1 $objects/ready
"$kvraft" backup --continuous s3://backups/prod &
pids+=($!)
until "$kvraft" backup --verify s3://backups/prod &>/dev/null; do kill -0 $! && sleep 0.5; done
"$kvraft" backup --continuous continuous &
pids+=($!)
until compgen -G 'continuous/base-*.db' >/dev/null; do kill -0 $! && sleep 0.1; done
# This change is too large for the bucket's manifest, so it gets an object.
put_many large/ 1 0 128000
put_many app/ 3 0 10
earlier=$(revision)
k user add late:late
k user grant-role late app
sleep 2
late_lease=$(grant)
k put app/late value --lease "$late_lease"

# On nearly full disks, the entries of deletions carry a limit. The first exceeds it.
for n in 1 2 3; do fallocate -l $(($(df --output=avail -k m$n | tail -n 1) - 3072))K m$n/filler; done
await_metric kvraft_disk_nearly_full '> 0'
sleep 3
if k del long/ --prefix; then echo 'the deletion was not limited' >&2 && exit 1; fi
k del app/9
rm m?/filler
k backup backup.db
sleep 2

cat >README.md <<END
Data as commit $commit left it after \`kill -9\`, made by \`testdata/released/make.sh\`.
The servers adopted their ids and first keys from etcd. Their journals end with two limited deletions.
The users are \`root:secret\`, and \`app:app\` and \`late:late\`, who may read and write \`app/\`.
That prefix has a quota of 1 MiB. History before revision $compacted is compacted.
The folder \`bucket\` holds the objects of a continuous backup in S3, with numbered manifests.
The folder \`audit\` holds the servers' audit logs. The servers' files are bound to their member.
A digest is the SHA-256 of Python's \`json.dumps(kvs, sort_keys=True)\` over etcdctl's JSON.

| what | expected |
|---|---|
| count and digest of all keys at revision $(revision), the newest | $(digest 0) |
| the same at revision $earlier | $(digest "$earlier") |
| \`etcdctl endpoint hashkv\` | $(etcdctl endpoint hashkv | cut -d' ' -f2) |
| cluster id and member ids | $(etcdctl member list -w json |
  field 'it["header"]["cluster_id"], sorted(member["ID"] for member in it["members"])') |
| leases of \`app/leased\` and \`app/late\` | $lease $late_lease |
| revision at which \`root\` put \`app/late\` | $(etcdctl get app/late -w json | field 'it["kvs"][0]["mod_revision"]') |
| bytes used of the quota | $(curl -s 127.0.0.1:26310/metrics | awk '/^kvraft_prefix_used_bytes/ { print $2 }') |
END
kill -9 "${pids[@]}"
wait "${pids[@]}" || true
pids=()
download ''
compgen -G 'bucket/manifests/*' >/dev/null
cat README.md
tar -C "$work" -cf - "$commit" | gzip -9 >"$archive"
