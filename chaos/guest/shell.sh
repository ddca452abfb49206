# shellcheck shell=sh
# Executes the lines that arrive at the second serial port, and tells the status of each.

# Repeats a command until it succeeds.
wait_for() {
  for _ in $(seq 3000); do
    "$@" && return 0
    sleep 0.1
  done
  echo "guest: never: $*"
  return 1
}

# Writes and verifies a device in the background until stop_load. Each pass has data of its own, so a lost write shows.
start_load() {
  wait_for test -b "/dev/$1" || return
  : > "/tmp/$1.passes"
  (
    pass=0
    until [ -e /tmp/stop ]; do
      pass=$((pass + 1))
      # Not io_uring: after a failover, Linux 6.1 fails such commands with EAGAIN if it has to split them.
      fio --name="$1" --filename="/dev/$1" --direct=1 --ioengine=libaio --iodepth=16 --rw=randwrite --bsrange=4k-64k \
        --size=8m --randseed="$pass" --verify=pattern --verify_pattern="0x$(printf 5a%06x "$pass")%o" --verify_backlog=64 \
        --verify_fatal=1 --verify_state_save=0 > "/tmp/$1.log" 2>&1 || { cat "/tmp/$1.log"; touch /tmp/failed; exit 1; }
      echo >> "/tmp/$1.passes"
    done
  ) &
  wait_for has_passes "$1" 1
}
passes() { wc -l < "/tmp/$1.passes"; }
has_passes() { [ -e /tmp/failed ] || [ "$(passes "$1")" -ge "$2" ]; }

# Waits for the end of the pass that is under way on each device.
goes_on() {
  for name in "$@"; do
    wait_for has_passes "$name" $(($(passes "$name") + 1)) || return
  done
  [ ! -e /tmp/failed ]
}

stop_load() {
  touch /tmp/stop
  wait
  wc -l /tmp/*.passes
  [ ! -e /tmp/failed ] && ! dmesg | grep -iE 'i/o error|nvme.*(timeout|fatal|reset)'
}

exec 3< /dev/ttyS1
stty raw -echo <&3
echo "guest: done 0"
while read -r line <&3; do
  eval "$line"
  echo "guest: done $?"
done
