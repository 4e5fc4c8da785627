# shellcheck shell=bash
# The production guide under systemd. The guest is `a` and `admin`, with the real units. The servers
# `b` and `c` are installed below folders.

# The guide's commands run in the folder of the machine that they are meant for.
scp() { cp --recursive "$2" "/srv/check/${3%:}"; }
on() { (cd "/srv/check/$1" && "${@:2}"); }

install_package
for host in 10.0.0.{1,2,3}; do
  mkdir "$host"
  ip address add "$host/32" dev lo
done

section "servers"
follow guides/production.md 'kvraft init prod'
follow guides/production.md 'scp -r'
on 10.0.0.1 follow guides/production.md 'new-cluster'
for server in b=10.0.0.2 c=10.0.0.3; do
  name=${server%=*}
  kvraft init install "${server#*=}/$name" --new-cluster --root "/srv/$name" --owner root
  systemd-run kvraft server --config "/srv/$name/etc/kvraft/server.toml" \
    --data-dir "/srv/$name/var/lib/kvraft/data"
done
retry follow guides/production.md 'kvraft status'
# Without this flag, the command succeeds even if the cluster has no leader.
retry kvraft status --ready
prints 'kvraft 600' stat --format '%U %a' /etc/kvraft/peer.key
prints 'kvraft 700' stat --format '%U %a' /var/lib/kvraft/data

section "an application and the backup"
follow guides/production.md 'init client'
kvraft put web/color blue --cert prod/clients/web/web.crt --key prod/clients/web/web.key
follow guides/production.md 'enable --now kvraft-backup'
retry sudo -u kvraft-backup kvraft backup --verify /var/lib/kvraft-backup/prod

section "a renewal and a restart"
kvraft init renew prod
follow guides/security.md 'scp -r'
on 10.0.0.1 follow guides/security.md 'init install a'
systemctl restart kvraft kvraft-backup
retry prints blue value_of web/color --endpoints https://10.0.0.1:2379
prints active property kvraft-backup ActiveState
