# shellcheck shell=bash
# The image's final stage, the Compose file and a sharded sweep, with Debian's Docker engine.

compose() { docker compose -f /input/packaging/compose.yml "$@"; }
declare -A endpoints=([a]=127.0.0.1:2379 [b]=127.0.0.1:2381 [c]=127.0.0.1:2383)
leader() {
  local name
  for name in a b c; do
    if curl --silent "${endpoints[$name]}/metrics" | grep -x 'etcd_server_is_leader 1' >/dev/null
    then echo $name; return; fi
  done
  return 1
}
ln -s /input/kvraft /usr/local/bin/kvraft

section "image"
systemctl start docker
docker import /srv/base-image.tar debian:bookworm-slim
/input/packaging/build-image kvraft /input/kvraft

section "two shards of a sweep"
sweep=(kvraft sim --seeds 0..2 -n 3 --jobs 1 --json)
for shard in 1 2; do
  docker run --rm --read-only --cap-drop ALL --network none --no-healthcheck kvraft \
    "${sweep[@]}" --shard $shard/2 >shard-$shard.json
done
kvraft sim --merge shard-*.json

section "a single server listens for peers only on loopback"
docker run --rm --network none kvraft etcd --check-config | grep 'peers at 127.0.0.1:2380'

section "Compose"
compose up --detach --no-build --wait
export KVRAFT_ENDPOINTS=${endpoints[a]},${endpoints[b]},${endpoints[c]}
retry kvraft put color blue
kvraft status -w simple

section "the leader is killed"
killed=$(retry leader)
compose kill "$killed"
retry prints blue value_of color
retry kvraft put color green
compose start "$killed"
retry prints green value_of color --endpoints "${endpoints[$killed]}"

section "new containers keep the data, and a lost volume is replaced"
compose down
docker volume rm kvraft_data-c
compose up --detach --no-build
retry prints green value_of color --endpoints "${endpoints[c]}"
