# The Linux kernel as a host that authenticates with DH-HMAC-CHAP.
# Variables: SUBNQN, OTHER_SUBNQN, PORT, DISCOVERY_PORT; CASES, and for each case N: LINE_N (an `nvme connect` command) and LOG_N (what the
# kernel has to log); HOST (options that name the host of the remaining cases), its SECRET and CTRL_SECRET, and their
# successors NEW_SECRET and NEW_CTRL_SECRET in a rotation that has begun.
set -e
step() { echo "guest: $*"; }
fail() { echo "guest: FAILED: $*"; dmesg | tail -n 30; exit 1; }
wait_for() {
  for _ in $(seq 1200); do "$@" && return 0; sleep 0.1; done
  fail "never: $*"
}
logged() { dmesg | grep -qF "$1"; }
has_device() { device=$(ls /dev | grep '^nvme[0-9]*n1$'); }
round_trip() {
  wait_for has_device
  dd if=/dev/urandom of=/tmp/block bs=64k count=1 2>/dev/null
  dd if=/tmp/block of="/dev/$device" bs=64k oflag=direct 2>/dev/null
  dd if="/dev/$device" bs=64k count=1 iflag=direct 2>/dev/null | cmp - /tmp/block
}
disconnect() { nvme disconnect -n "$SUBNQN" > /dev/null; dmesg -c > /dev/null; }
connect() { nvme connect -t tcp -a 10.0.2.2 -s "$PORT" -n "$SUBNQN" -k 30 $HOST "$@"; }
is_refused() { if connect "$@" 2>/dev/null; then disconnect; return 1; fi; }
expect_refusal() { # what the kernel logs, then the options
  local line=$1
  shift
  dmesg -c > /dev/null
  is_refused "$@" || fail "connected"
  logged "$line" || fail "not logged: $line"
}

for case in $(seq "$CASES"); do
  eval "line=\$LINE_$case log=\$LOG_$case"
  step "right secret: $log"
  eval "$line" || fail "$log"
  logged "$log" || fail "not logged: $log"
  case $line in *ctrl-secret*) logged "controller authenticated" || fail "not mutual" ;; esac
  round_trip
  disconnect
done

wrong=$(nvme gen-dhchap-key --hmac=0 --key-length=32 --nqn=nqn.other)
step "missing secret"
expect_refusal "no key"
step "wrong host secret"
expect_refusal "authentication failed" --dhchap-secret "$wrong"
step "wrong controller secret"
expect_refusal "controller authentication failed" --dhchap-secret "$SECRET" --dhchap-ctrl-secret "$wrong"
step "one-way, although there is a controller secret"
connect --dhchap-secret "$SECRET"
round_trip
disconnect

step "discovery shows a host its own volumes"
nvme discover -t tcp -a 10.0.2.2 -s "$DISCOVERY_PORT" $HOST | grep -q "$SUBNQN" || fail "not discovered"
nvme discover -t tcp -a 10.0.2.2 -s "$DISCOVERY_PORT" > /tmp/discovery
if grep -q "$SUBNQN" /tmp/discovery; then fail "another host discovers the volume"; fi

step "a connected host takes new secrets"
connect --dhchap-secret "$SECRET" --dhchap-ctrl-secret "$CTRL_SECRET"
round_trip
controller=$(ls -d /sys/class/nvme/nvme*)
dmesg -c > /dev/null
printf %s "$NEW_SECRET" > "$controller/dhchap_secret"
wait_for logged "controller authentication failed"
round_trip
printf %s "$NEW_CTRL_SECRET" > "$controller/dhchap_ctrl_secret"
wait_for logged "controller authenticated"
round_trip
if logged "error recovery"; then fail "the rotation cost a connection"; fi
step "rotated"
old_is_refused() { ! nvme connect -t tcp -a 10.0.2.2 -s "$PORT" -n "$OTHER_SUBNQN" $HOST --dhchap-secret "$SECRET" 2>/dev/null ||
  ! nvme disconnect -n "$OTHER_SUBNQN"; }
wait_for old_is_refused
logged "authentication failed" || fail "the former secret was not what failed"
dmesg -c > /dev/null
nvme reset "/dev/$(basename "$controller")"
logged "controller authenticated" || fail "no authentication after a reset"
round_trip
disconnect
step "authentication test passed on Linux $(uname -r)"
