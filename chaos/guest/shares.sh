# shellcheck shell=bash
# The functions of a guest that uses shares, in addition to those of shell.sh.

# Waits for the end of the pass that is under way in each of these workers. It polls less often than shell.sh's function.
goes_on() {
  for name in "$@"; do
    wanted=$(($(passes "$name") + 1))
    for _ in $(seq 200); do has_passes "$name" "$wanted" && break; sleep 1; done
    has_passes "$name" "$wanted" || { echo "$name hangs"; return 1; }
  done
  [ ! -e /tmp/failed ]
}

# join NAME ADDRESS
join() {
  PATH=$NFS/bin:$PATH
  ln -s /proc/mounts /etc/mtab
  mkdir -p /sbin /run && ln -s "$NFS/bin/mount.nfs" /sbin/mount.nfs4
  printf 'tcp 6 TCP\nudp 17 UDP\n' > /etc/protocols
  printf '%s %s v %s %s - -\n' udp tpi_clts inet udp tcp tpi_cots_ord inet tcp > /etc/netconfig
  printf '%s %s v %s %s - -\n' udp6 tpi_clts inet6 udp tcp6 tpi_cots_ord inet6 tcp >> /etc/netconfig
  chmod 755 / && chmod 1777 /tmp && chmod 666 /dev/null /dev/urandom /dev/zero
  dmesg -n 1
  mkfifo /tmp/silence && exec 8<> /tmp/silence
  while read -r module; do insmod "$NFS/lib/modules/$module" 2> /dev/null; done < "$NFS/lib/modules/order"
  hostname "$1" && ip address flush dev eth0 && ip address add "$2/24" dev eth0
}

# mount_share ADDRESS DIRECTORY [,OPTION...]
mount_share() {
  mkdir -p "$2" && mount -t nfs4 -o "vers=4.1,hard,addr=$1${3-}" "$1:/" "$2"
}

as_user() { "$NFS/bin/setpriv" --reuid=1000 --regid=1000 --clear-groups sh -c "$1"; }

# repeat NAME COMMAND...: repeats a command in the background until stop_work, and notes the time of each success.
repeat() {
  name=$1
  shift
  : > "/tmp/$name.passes"
  (
    until [ -e /tmp/stop ]; do
      "$@" > "/tmp/$name.log" 2>&1 || { echo "$name has failed"; cat "/tmp/$name.log"; touch /tmp/failed; exit 1; }
      read -r now _ < /proc/uptime
      echo "$now" >> "/tmp/$name.passes"
    done
  ) &
  workers="${workers-} $!"
}

stop_work() {
  touch /tmp/stop
  # shellcheck disable=SC2086
  wait $workers
  workers=
  rm /tmp/stop
  [ ! -e /tmp/failed ]
}

# Appends the number of the file's next line, under a lock. A lost lock or a lost write breaks the sequence.
# shellcheck disable=SC2094
append() {
  (
    "$NFS/bin/flock" 9 && lines=$(wc -l < "$1") && echo "$lines $(hostname)" >&9 && sync "$1"
  ) 9>> "$1" && sleep 1
}

# Each pass has data of its own, so a lost write shows. The writes are unstable until fio syncs them.
verify() {
  pass=$(($(passes fio) + 1))
  fio --name=share --filename="$1" --rw=randwrite --bsrange=4k-128k --size=1m --randseed="$pass" --end_fsync=1 --invalidate=1 \
    --verify=pattern --verify_pattern="0x$(printf 5a%06x "$pass")%o" --verify_fatal=1 --verify_state_save=0 && sleep 2
}

# Each program that a guest starts takes much of the emulator's time.
pause() { read -r -t 0.2 _ <&8 || true; }
open_new() { opened=$((opened + 1)) && true > "$1.$opened" && pause; }
write_open() { dd if=/dev/zero bs=1 count=1 conv=fsync,notrunc status=none >&7 && pause; }

# Prints the longest time between two successes since the last call.
longest_pause() {
  first=$(cat "/tmp/$1.seen" 2> /dev/null || echo 1)
  passes "$1" > "/tmp/$1.seen"
  awk -v first="$first" 'NR > first && $1 - last > most { most = $1 - last } { last = $1 } END { print most + 0 }' "/tmp/$1.passes"
}

# Fills the memory with a file that cannot be evicted, until this many MiB are available.
leave_memory() {
  mkdir -p /ballast && mount -t ramfs ballast /ballast &&
    dd if=/dev/zero of=/ballast/file bs=1M status=none count="$(awk -v left="$1" '/^MemAvailable/ { print int($2 / 1024) - left }' /proc/meminfo)"
}
