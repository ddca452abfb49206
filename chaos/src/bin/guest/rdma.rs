//! Three agents in a guest with Soft-RoCE. It is their fabric, Linux is their host, and its nvmet-rdma is a drive.

use std::path::Path;

use weft_chaos::guest::{Drives, Shell};

use super::{GUEST_HOSTNQN, expect};

const SETUP: [&str; 7] = [
    "PATH=/opt/rdma/bin:/opt/csi/bin:$PATH NVMET=/sys/kernel/config/nvmet DRIVE=nqn.2026-12.io.weft.test:drive; export HOME=/root; cd /tmp",
    "start() { weft agent --config /tmp/$1.toml 2>> /tmp/$1.log & echo $! > /tmp/$1.pid; }",
    "stop() { kill -9 $(cat /tmp/$1.pid); wait $(cat /tmp/$1.pid); true; }",
    "metric() { wget -qO- http://127.0.0.$1:9420/metrics | grep \"^weft_$2\"; }",
    "has_paths() { [ $(grep -l $1 /sys/class/nvme/*/transport | wc -l) = $2 ]; }",
    "verify() { fio --name=v --filename=$1 --direct=1 --ioengine=io_uring --iodepth=32 --rw=randwrite --bs=$2 --offset=16m --size=$3 \
     --verify=crc32c --verify_fatal=1 --verify_state_save=0 > fio.log || { cat fio.log; false; }; }",
    "disk() { basename $(ls -d /sys/class/nvme-subsystem/*/nvme*n1); }",
];

const SOFT_ROCE: [&str; 3] = [
    "for module in $(cat /opt/rdma/lib/modules/order); do insmod /opt/rdma/lib/modules/$module; done",
    "/opt/rdma/bin/ip link add d0 type dummy && for n in 1 2 3 9; do ip addr add 192.0.2.$n/24 dev d0; done",
    "ip link set d0 mtu 9000 up && rdma link add rxe0 type rxe netdev d0 && rdma link",
];

/// Two data threads make queue pairs move.
const FABRIC: &str = r#"transport = "rdma"\ndata_threads = 2\n"#;

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let variables = [("TOOLS", "/opt/rdma:/opt/csi"), ("HOST", GUEST_HOSTNQN)];
    let mut guest = Shell::start("guest", &variables, &Drives::default(), Some(program))?;
    guest.wait()?;
    SETUP.iter().try_for_each(|line| guest.run(line).map(drop))?;
    let mut steps = vec![
        form_cluster,
        linux_is_a_host,
        an_owner_and_a_link_are_lost,
        an_adapter_connects,
        a_host_mounts,
    ];
    // Debian 12's host has no DH-HMAC-CHAP, and nvmet has reservations from Linux 6.13 on.
    if std::env::var_os("GUEST_KERNEL").is_none() {
        steps.extend([a_host_authenticates, nvmet_is_a_drive]);
    }
    let result = steps.iter().try_for_each(|step| step(&mut guest));
    if result.is_err() {
        guest.run("tail -n 25 a.log b.log c.log; dmesg | tail -n 25; weft health; true")?;
    }
    result.and_then(|()| guest.exit())
}

/// Node a has the only vote.
fn form_cluster(guest: &mut Shell) -> anyhow::Result<()> {
    for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
        let keys = format!(r#"rdma_listen = "192.0.2.{number}:4420"\n[[drive]]\npath = "/tmp/{name}.img"\n"#);
        let config = super::agent_config(name, &format!("127.0.0.{number}"), &keys);
        guest.run(&format!(
            r"printf '{config}{FABRIC}' > {name}.toml && truncate -s 256M {name}.img"
        ))?;
    }
    expect(
        guest,
        "! weft config check a.toml 2>&1",
        "load the module rdma_ucm",
    )?;
    SOFT_ROCE.iter().try_for_each(|line| guest.run(line).map(drop))?;
    guest.run("sed 's/rdma_listen = .*/rdma_listen = \"10.0.2.15:4420\"/' a.toml > other.toml")?;
    expect(
        guest,
        "! weft agent --config other.toml 2>&1",
        "no RDMA device has the address 10.0.2.15",
    )?;
    guest.run(
        "weft config check a.toml && start a && start b && start c && export WEFT_CLUSTER=127.0.0.1:7420",
    )?;
    guest.run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 && weft cluster set --node-timeout 10s")?;
    guest.run("wait_for weft join --agent 127.0.0.2:7420 && wait_for weft join --agent 127.0.0.3:7420")?;
    guest.run("weft pool create p --ec 1+1 && weft volume create idle --pool p --size 64MiB")?;
    guest
        .run("weft volume create v --pool p --size 64MiB && weft volume move v --to b")
        .map(drop)
}

fn linux_is_a_host(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run(
        "weft volume attach v --host $HOST --transport rdma | grep '^nvme' | sed 's/-k 5/-k 30/' > rdma.sh",
    )?;
    guest.run("is_listed() { [ $(nvme discover -t rdma -a 192.0.2.3 -s 4420 | grep -c 'trtype: *rdma') = 3 ]; }; wait_for is_listed")?;
    guest.run("cat rdma.sh && sh -e rdma.sh && has_paths rdma 3 && wait_for test -b /dev/nvme0n1 && DISK=/dev/$(disk)")?;
    expect(guest, "nvme id-ctrl $DISK | grep -E 'ioccsz|sgls'", "0x100005")?;
    guest.run("registered() { metric 2 rdma_registrations | cut -d ' ' -f 2; }; BEFORE=$(registered)")?;
    guest.run("verify $DISK 4k 2m && verify $DISK 12k 3m && verify $DISK 1m 16m && metric 2 rdma")?;
    // Over 1500 commands. Each of the owner's queues to a drive may register its large region once.
    guest.run("test $(($(registered) - BEFORE)) -le 8")?;
    guest.run("nvme resv-register $DISK --nrkey=5 && nvme resv-acquire $DISK --crkey=5 --rtype=1")?;
    expect(guest, "nvme resv-report $DISK --eds | tr -d ' '", "rkey:5")?;
    guest.run("nvme resv-release $DISK --crkey=5 --rrela=1").map(drop)
}

/// The host has paths of both transports. The cluster is secured first, so nodes connect again with tickets.
fn an_owner_and_a_link_are_lost(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run(
        "grep 192.0.2.1 rdma.sh | sed 's/-t rdma -a 192.0.2/-t tcp -a 127.0.0/' | sh -e && has_paths tcp 1",
    )?;
    guest.run("uses() { [ \"$(metric 2 agent_fabric_associations | grep -v ' 0$' | cut -d '\"' -f 2)\" = $1 ]; }; uses plain_rdma")?;
    guest.run("start_load $(disk) && weft security enable && wait_for uses rdma && goes_on $(disk)")?;
    guest.run("stop b && goes_on $(disk) && goes_on $(disk)")?;
    guest.run("start b && wait_for weft volume move v --to b && goes_on $(disk) && wait_for uses rdma")?;
    guest.run("ip addr del 192.0.2.3/24 dev d0 && goes_on $(disk) && goes_on $(disk) && weft health; test ! -e failed")?;
    guest.run("ip addr add 192.0.2.3/24 dev d0 && is_whole() { weft volume show v | grep 'health *healthy'; } && wait_for is_whole")?;
    guest.run("touch stop && is_idle() { ! pidof fio; } && wait_for is_idle && test ! -e failed")?;
    guest
        .run("nvme disconnect-all && weft volume detach v --host $HOST")
        .map(drop)
}

fn an_adapter_connects(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run(
        "weft adapter --name guest --data-dir /tmp/adapter 2> adapter.log & wait_for weft adapter status",
    )?;
    guest
        .run("weft volume attach idle --vhost-user /tmp/disk.sock --transport rdma && weft adapter secure")?;
    expect(guest, "weft adapter status --json", "192.0.2.1:4420")?;
    guest
        .run("weft volume detach idle --vhost-user /tmp/disk.sock")
        .map(drop)
}

fn a_host_authenticates(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("weft host secret generate $HOST --dhchap --mutual > /dev/null")?;
    guest.run("weft volume attach m --host $HOST --transport rdma | grep -m1 '^nvme' > secret.sh && wait_for sh secret.sh")?;
    guest.run("has_paths rdma 1 && dmesg | grep 'controller authenticated' && nvme disconnect-all")?;
    guest.run(
        "sed 's/ --dhchap.*//' secret.sh > plain.sh && ! sh plain.sh && weft volume detach m --host $HOST",
    )?;
    guest.run("weft volume mount m /mnt/m --transport rdma && cmp image /mnt/m/image && weft volume unmount m /mnt/m").map(drop)
}

fn a_host_mounts(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("weft volume create m --pool p --size 64MiB")?;
    guest.run(
        "weft volume mount m /mnt/m --mkfs ext4 --transport rdma && has_paths rdma 3 && has_paths tcp 0",
    )?;
    guest.run("head -c 4m /dev/urandom > image && cp image /mnt/m && weft volume unmount m /mnt/m")?;
    guest.run("weft volume mount m /mnt/m --transport rdma && cmp image /mnt/m/image && weft volume unmount m /mnt/m").map(drop)
}

fn nvmet_is_a_drive(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("truncate -s 256M nvmet.img && LOOP=$(losetup -f) && losetup $LOOP nvmet.img && S=$NVMET/subsystems/$DRIVE")?;
    guest.run(
        "mkdir $S $S/namespaces/1 $NVMET/ports/1 && echo 1 > $S/attr_allow_any_host && cd $S/namespaces/1",
    )?;
    guest.run("echo $LOOP > device_path && echo 1 > resv_enable && echo 1 > enable && cd $NVMET/ports/1")?;
    guest.run("echo rdma > addr_trtype && echo ipv4 > addr_adrfam && echo 192.0.2.9 > addr_traddr && echo 4420 > addr_trsvcid")?;
    guest.run(
        "cd /tmp && add() { weft drive add --nvme-rdma 192.0.2.9:4420 --subnqn $DRIVE --nsid 1 2>&1; }",
    )?;
    expect(guest, "! add", "over RDMA: nothing listens there")?;
    guest.run("ln -s $S $NVMET/ports/1/subsystems/$DRIVE && add && weft drive list")?;
    // Four failure domains, so every stripe has a shard on the external drive, and needs it without node c.
    guest.run("weft pool create wide --ec 3+1 && head -c 16m /dev/urandom > image && wait_for weft volume import image w --pool wide")?;
    guest.run("weft volume move w --to a && stop c && is_same() { weft volume export w - | cmp - image; } && wait_for is_same")?;
    guest.run("rm $NVMET/ports/1/subsystems/$DRIVE && sleep 3 && ln -s $S $NVMET/ports/1/subsystems/$DRIVE && wait_for is_same").map(drop)
}
