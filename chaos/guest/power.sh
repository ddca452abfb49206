# shellcheck shell=sh
# A server with systemd mounts volumes of its own agent in three ways, and maps a volume. It is shut down with data in its
# page cache (BOOT=1), loses its power (2), and undoes the persistent mount and mapping (3).
# make-server has its system.
set -e
export SYSTEMD_PAGER=cat SYSTEMD_COLORS=0
step() { echo "guest: $*"; }
trap '[ $? = 0 ] || { journalctl -b --no-pager | tail -n 120; systemctl list-jobs; echo 1 > /run/status; /sbin/end-test; }' EXIT
wait_for() {
  for _ in $(seq 120); do
    "$@" && return 0
    sleep 1
  done
  return 1
}
kept='/srv/50% kept'
is_mounted() { mountpoint -q "$1"; }
write_file() { head -c 1048576 /dev/urandom > "$1" && sha256sum "$1" >> /root/sums; }
power_off() {
  echo 0 > /run/status
  systemctl --no-block --job-mode=replace-irreversibly start poweroff.target
}

case $BOOT in
1)
  truncate -s 1G /var/lib/weft/drive
  weft setup --address 127.0.0.1 --drive /var/lib/weft/drive
  wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1
  for volume in kept plain listed raw; do wait_for weft volume create $volume --size 64MiB --ec 1+0 --no-redundancy; done
  step "the manual's lines for nvme-cli"
  weft volume attach listed --host "$(cat /etc/nvme/hostnqn)"
  echo '--transport=tcp --traddr=127.0.0.1 --trsvcid=8009 --keep-alive-tmo=5 --reconnect-delay=2 --ctrl-loss-tmo=-1' \
    > /etc/nvme/discovery.conf
  connect_all() { nvme connect-all && ls /dev/nvme?n1; }
  wait_for connect_all
  systemctl enable nvmf-autoconnect.service
  mkfs.ext4 -q -L listed /dev/nvme?n1
  echo 'LABEL=listed /srv/listed ext4 _netdev 0 0' >> /etc/fstab
  systemctl daemon-reload
  systemctl start /srv/listed
  weft volume mount kept "$kept" --mkfs ext4 --persistent
  weft volume mount plain /srv/plain --mkfs ext4
  weft volume map raw --persistent
  head -c 1048576 /dev/urandom > /dev/weft/raw
  sha256sum /dev/weft/raw >> /root/sums
  for directory in "$kept" /srv/plain /srv/listed; do write_file "$directory/unsynced"; done
  power_off
  ;;
2)
  step "the shutdown has unmounted everything before it stopped the agent"
  journalctl -b -1 -o cat | grep -E '^(Unmounted .*/srv/|Stop.* weft)' | tee /tmp/order
  grep -q '^Stopping weft.service' /tmp/order
  [ "$(sed '/^Stopping weft.service/q' /tmp/order | grep -cE '^Unmounted srv-(plain|listed)|^Stopped weft-mount-kept')" = 3 ]
  if journalctl -b -1 -o cat | grep -E 'ordering cycle|I/O error|Stopping timed out|weft.*Failed with result'; then false; fi
  is_mounted "$kept"
  is_mounted /srv/listed
  if is_mounted /srv/plain; then false; fi
  wait_for weft volume mount plain /srv/plain
  sha256sum -c /root/sums
  write_file "$kept/synced"
  sync
  step "the power is cut"
  echo 0 > /run/status
  /sbin/end-test
  ;;
3)
  is_mounted "$kept"
  is_mounted /srv/listed
  wait_for weft volume mount plain /srv/plain
  sha256sum -c /root/sums
  step "nothing is written to the directory while the volume is away"
  systemctl stop weft-mount-kept
  if touch "$kept/misplaced"; then false; fi
  systemctl start weft-mount-kept
  if weft volume unmount kept /srv/other; then false; fi
  weft volume unmount kept "$kept"
  rmdir "$kept"
  if is_mounted "$kept" || systemctl cat weft-mount-kept.service || weft host list | grep kept; then false; fi
  [ -z "$(ls /etc/weft/mounts)" ]
  weft volume unmap raw
  if [ -L /dev/weft/raw ] || systemctl cat weft-map-raw.service || weft host list | grep raw; then false; fi
  [ -z "$(ls /etc/weft/maps)" ]
  power_off
  ;;
esac
