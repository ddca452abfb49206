# The Linux kernel's nvmet as a third-party target: one namespace, backed by a file in memory, on port 4420. Runs until the
# machine outside connects to port 4421 and says nothing; "forget" takes its reservations from it. Variables: SUBNQN, RESERVATIONS (1: the namespace supports them), SIZE_MIB.
# With HOSTS, a list of NQN,HASH,DHGROUP, it allows only those, and authenticates them with SECRET and CTRL_SECRET.
set -e
mount -t tmpfs -o size=90% none /tmp
truncate -s "${SIZE_MIB}M" /tmp/drive
loop=$(losetup -f)
losetup "$loop" /tmp/drive
cd /sys/kernel/config/nvmet
mkdir "subsystems/$SUBNQN"
[ -n "$HOSTS" ] || echo 1 > "subsystems/$SUBNQN/attr_allow_any_host"
for host in $HOSTS; do
  nqn=${host%%,*} algorithms=${host#*,}
  mkdir "hosts/$nqn"
  echo "$SECRET" > "hosts/$nqn/dhchap_key"
  echo "$CTRL_SECRET" > "hosts/$nqn/dhchap_ctrl_key"
  echo "hmac(${algorithms%,*})" > "hosts/$nqn/dhchap_hash"
  echo "${algorithms#*,}" > "hosts/$nqn/dhchap_dhgroup"
  ln -s "/sys/kernel/config/nvmet/hosts/$nqn" "subsystems/$SUBNQN/allowed_hosts/$nqn"
done
mkdir "subsystems/$SUBNQN/namespaces/1"
cd "subsystems/$SUBNQN/namespaces/1"
echo "$loop" > device_path
[ "$RESERVATIONS" = 1 ] && echo 1 > resv_enable
echo 1 > enable
cd /sys/kernel/config/nvmet
mkdir ports/1
echo tcp > ports/1/addr_trtype
echo ipv4 > ports/1/addr_adrfam
echo 10.0.2.15 > ports/1/addr_traddr
echo 4420 > ports/1/addr_trsvcid
ln -s "/sys/kernel/config/nvmet/subsystems/$SUBNQN" "ports/1/subsystems/$SUBNQN"
echo "guest: nvmet ready, reservations $RESERVATIONS"
while [ "$(nc -l -p 4421)" = forget ]; do
  # As a restart does: its data stays, and who was registered is forgotten.
  echo 0 > "subsystems/$SUBNQN/namespaces/1/enable"
  echo 1 > "subsystems/$SUBNQN/namespaces/1/enable"
  echo "guest: nvmet has forgotten its reservations"
done
echo "guest: nvmet told to stop"
