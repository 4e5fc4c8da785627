# shellcheck shell=bash
# Restores an empty volume. Runs before each start of a pod, with the arguments of `kvraft restore`.
# `data` appears only once it is complete and `restored-from` names its source.
set -eu

is_cluster_ready() {
  for server in $PROBE_ADDRESSES; do
    timeout 5 bash -ec "exec 3<>/dev/tcp/${server/://}
      printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3; head -n 1 <&3" 2>/dev/null | grep -q ' 200 ' && return
  done
  return 1
}

cd /var/lib/kvraft
if [ -e data ]; then
  grep -qsxF -- "$RESTORE_POINT" restored-from && exit
  echo "error: this volume has data that was not restored from $RESTORE_POINT." \
    "To keep the data, unset restore.location. To restore, install a release with new volumes." >&2
  exit 1
fi
rm -rf restoring
if is_cluster_ready; then
  echo "the cluster is already running, so this server gets its data from the others"
  mkdir -m 700 restoring
else
  kvraft restore --data-dir restoring "$@"
fi
printf '%s\n' "$RESTORE_POINT" >restored-from
sync restored-from .
mv restoring data
sync .
