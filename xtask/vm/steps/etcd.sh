# shellcheck shell=bash
# Replaces Debian's etcd under its own unit.

guide=guides/replacing-etcd.md
identity() { etcdctl get color -w json | jq -c '[.header.cluster_id, .header.member_id, .kvs]'; }

section "etcd"
systemctl start etcd
etcdctl put color blue
before=$(identity)
install_package

section "preparation"
follow $guide 'DAEMON_ARGS'
code_block $guide 'Restart=on-failure' | systemctl edit --stdin etcd
follow $guide 'dpkg-divert'
follow $guide 'health --cluster\netcdctl snapshot save'

section "replacement"
follow $guide 'systemctl kill'
follow $guide 'ln -sf'
follow $guide 'systemctl start'
retry prints active property etcd ActiveState
test "/proc/$(property etcd MainPID)/exe" -ef /usr/bin/kvraft
etcdctl endpoint health --cluster
prints "$before" identity
etcdctl put color green

section "crash"
systemctl kill --signal=KILL etcd
retry prints green value_of color

section "going back"
systemctl stop etcd
(cd /var/lib/etcd/default && follow $guide 'mv member')
rm /usr/bin/etcd
dpkg-divert --local --rename --remove /usr/bin/etcd
systemctl start etcd
prints "$before" identity
