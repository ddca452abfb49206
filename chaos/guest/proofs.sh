# shellcheck shell=sh
# Hosts get their proofs by the printed commands, under I/O. It runs after cluster.sh, in a cluster that is still open.
# On a kernel without NVMe authentication the proof is the host's address.
NQN=$(cat /etc/nvme/hostnqn)
FROM="--from 192.0.2.0/24"
PROOF=address
if grep -q nvme_auth_negotiate /proc/kallsyms; then FROM='' PROOF=secret; fi
proofs() { weft --json host list | grep -o '"proof": *"[a-z]*' | cut -d'"' -f4 | xargs; }
works() { dd if=/dev/urandom of="/tmp/$1" bs=64k count=2 && dd if="/tmp/$1" of="$2" bs=64k oflag=direct && dd if="$2" bs=64k count=2 iflag=direct | cmp - "/tmp/$1"; } 2> /dev/null
load() { until [ -e /tmp/stop ]; do works "$1" "$2" || touch /tmp/failed; done; }
are_back() { for volume in "$@"; do wait_for has_paths "$volume" "1 2 3"; done; }
disconnect() { for path in $(controllers "$1"); do echo 1 > "$path/delete_controller"; done; }

for volume in old mapped new later; do
  ask weft volume create $volume --size 64MiB --ec 2+1
  ask served $volume
done
weft volume attach old --host "$NQN" | tail -n +2 | sh
weft volume map mapped
are_back old mapped
load old "$(disk old)" &
load mapped /dev/weft/mapped &

step "hosts that are in use get their proofs under I/O"
ask weft security enable
ask credential > /tmp/admin.pem
export WEFT_CREDENTIAL=/tmp/admin.pem
[ "$(proofs)" = "none none" ] || fail "the proofs are $(proofs)"
weft host secure
# shellcheck disable=SC2086
if [ -z "$FROM" ]; then weft host secure "$NQN" | sh; else weft host secure "$NQN" $FROM; fi
[ "$(proofs)" = "$PROOF $PROOF" ] || fail "the proofs are $(proofs)"
are_back old mapped
ask restart
are_back old mapped
touch /tmp/stop
wait
[ ! -e /tmp/failed ] || fail "I/O has failed"

step "a further volume connects by the printed lines, and another mapping by itself"
# As an operator who may not read the secret, which the host has stored.
weft credential create operator --role volume-operator --pool default --out /tmp/operator.pem
# shellcheck disable=SC2086
weft --credential /tmp/operator.pem volume attach new --host "$NQN" $FROM | sh
weft volume map later
are_back new later
works new "$(disk new)" || fail "the new volume does not work"
works later /dev/weft/later || fail "the new mapping does not work"
[ "$(proofs)" = "$PROOF $PROOF" ] || fail "the proofs are $(proofs)"
! find /sys/class/nvme/*/ /etc/nvme -maxdepth 1 -type f -perm -004 -print0 | xargs -0 grep -s DHHC-1 || fail "others can read a secret"

step "the manual's recipe connects the host again, as after a reboot"
weft volume unmap mapped
weft volume unmap later
disconnect old
disconnect new
if [ -z "$FROM" ]; then
  mv /etc/nvme/config.json /tmp/
  subnqn=$(weft volume show new | grep -m1 -o 'nqn[^ ]*:volume:new')
  nvme connect -t tcp -a 192.0.2.1 -s 4420 -n "$subnqn" && fail "the name was enough"
  ask log n1 | grep -q 'did not complete authentication'
  mv /tmp/config.json /etc/nvme/
fi
for node in 1 2; do
  echo "--transport=tcp --traddr=192.0.2.$node --trsvcid=8009 --keep-alive-tmo=5 --reconnect-delay=2 --ctrl-loss-tmo=-1"
done > /etc/nvme/discovery.conf
nvme connect-all
are_back old new
works old "$(disk old)" || fail "the volume does not work after the reconnect"
ask restart
are_back old new
