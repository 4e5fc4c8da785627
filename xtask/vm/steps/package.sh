# shellcheck shell=bash
# The Debian package under systemd. This script runs again after the reboot.

runs_installed_program() { test "/proc/$(property kvraft MainPID)/exe" -ef /usr/bin/kvraft; }

if [ ! -e rebooted ]; then
  section "first start of the previous release"
  dpkg --install /input/older/kvraft_*.deb
  prints inactive property kvraft ActiveState
  systemctl enable --now kvraft
  kvraft put color blue
  prints 'kvraft 700' stat --format '%U %a' /var/lib/kvraft
  echo 'auto-compaction = "8h"' >>/etc/kvraft/server.toml

  section "upgrade"
  (cd /input && follow getting-started/install.md 'apt install')
  cmp /input/kvraft /usr/bin/kvraft
  runs_installed_program
  grep ^auto-compaction /etc/kvraft/server.toml
  prints blue value_of color

  section "crash"
  kvraft put color green
  systemctl kill --signal=KILL kvraft
  retry prints green value_of color
  prints 1 property kvraft NRestarts

  section "reboot"
  kvraft put color red
  touch rebooted
  # Otherwise the end of this script would turn the reboot into a power-off.
  printf '[Unit]\nSuccessAction=none\nFailureAction=none\n' | systemctl edit --stdin --runtime check
  systemctl reboot
  sleep infinity
fi

prints active property kvraft ActiveState
prints red value_of color
journalctl --boot -1 --unit kvraft | grep 'Deactivated successfully'

section "a purge keeps the data"
dpkg --purge kvraft
prints inactive property kvraft ActiveState
install_package
systemctl start kvraft
prints red value_of color
