# shellcheck shell=bash
# Writes and reads twice as much data as the server has memory.

guide=getting-started/install.md
load() {
  kvraft bench "$1" --clients 16 --value-size 65536 --key-space 2000 --duration 10s \
    --command-timeout 1m -w json | jq -c '{operations, error_count, errors}' | tee load.json
  prints 0 jq .error_count load.json
  prints 0 property kvraft NRestarts
  grep '^anon ' /sys/fs/cgroup/system.slice/kvraft.service/memory.stat
}
revision() { kvraft get color -w json | jq .header.revision; }

install_package
follow $guide 'MemoryMax=128M'
prints $((128 << 20)) cat /sys/fs/cgroup/system.slice/kvraft.service/memory.max
kvraft put color blue

section "writes"
while (($(revision) < 4096)); do load put; done
section "reads and writes"
load mixed

section "recovery from a crash"
systemctl kill --signal=KILL kvraft
retry prints blue value_of color
prints 1 property kvraft NRestarts
