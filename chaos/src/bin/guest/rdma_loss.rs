//! Two agents in a guest are connected by Soft-RoCE, over a link that drops packets.

use std::path::Path;

use weft_chaos::guest::{Drives, Shell};

use super::{GUEST_HOSTNQN, agent_config};

const FUNCTIONS: [&str; 3] = [
    "PATH=/opt/rdma/bin:$PATH; export HOME=/root WEFT_CLUSTER=127.0.0.1:7420; cd /tmp; ip() { /opt/rdma/bin/ip \"$@\"; }",
    "metric() { wget -qO- http://127.0.0.1:9420/metrics | grep \"^weft_$1\"; }",
    "tc() { /opt/rdma/bin/tc \"$@\"; }; dropped() { tc -s qdisc show dev $1 | sed -n 's/.*dropped \\([0-9]*\\).*/\\1/p'; }",
];

/// Soft-RoCE hands a packet for a local address directly to the receiver. These rules send the packets through a veth pair.
const LINK: [&str; 5] = [
    "for module in $(cat /opt/rdma/lib/modules/order); do insmod /opt/rdma/lib/modules/$module; done",
    "ip link add e1 type veth peer name e2 && ip rule add pref 100 lookup local && ip rule del pref 0",
    "side() { ip addr add 192.0.2.$1/32 dev e$1 && ip link set e$1 mtu 9000 up && echo 1 > /proc/sys/net/ipv4/conf/e$1/accept_local \
     && ip rule add pref 10 iif e$1 to 192.0.2.$1 lookup local && rdma link add rxe$1 type rxe netdev e$1; }",
    "route() { ip route add 192.0.2.$2 dev e$1 src 192.0.2.$1 table $1 && ip rule add pref 20 to 192.0.2.$2 lookup $1; }",
    "side 1 && side 2 && route 1 2 && route 2 1 && rdma link",
];

/// At depth 1 no later packet reveals a loss, so only the sender's timeout repeats the packet. With the default timeout of
/// Linux 6.1, a write would take more than two seconds.
const LOAD: &str = "fio --name=v --filename=/dev/nvme0n1 --direct=1 --rw=randwrite --bs=4k --size=2m --max_latency=2s \
    --verify=crc32c --verify_fatal=1 --verify_state_save=0";

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    // The guest's clock counts instructions, so that this machine's load adds no latency.
    let drives = Drives {
        more: &["-icount", "shift=1,sleep=on"],
        ..Drives::default()
    };
    let variables = [("TOOLS", "/opt/rdma"), ("HOST", GUEST_HOSTNQN)];
    let mut guest = Shell::start("guest", &variables, &drives, Some(program))?;
    guest.wait()?;
    let result = form_cluster(&mut guest).and_then(|()| write_with_losses(&mut guest));
    if result.is_err() {
        guest.run("tail -n 25 a.log b.log; dmesg | tail -n 25; weft health; true")?;
    }
    result.and_then(|()| guest.exit())
}

fn form_cluster(guest: &mut Shell) -> anyhow::Result<()> {
    for line in FUNCTIONS.iter().chain(&LINK) {
        guest.run(line)?;
    }
    for (name, number) in [("a", 1), ("b", 2)] {
        let keys = format!(r#"rdma_listen = "192.0.2.{number}:4420"\n[[drive]]\npath = "/tmp/{name}.img"\n"#);
        let config = agent_config(name, &format!("127.0.0.{number}"), &keys);
        guest.run(&format!(
            r#"printf '{config}transport = "rdma"\n' > {name}.toml && truncate -s 256M {name}.img"#
        ))?;
        guest.run(&format!("weft agent --config {name}.toml 2> {name}.log &"))?;
    }
    guest.run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 && wait_for weft join --agent 127.0.0.2:7420")?;
    guest.run("weft pool create p --ec 1+1 && wait_for weft volume create v --pool p --size 64MiB && weft volume move v --to a")?;
    guest
        .run("weft volume attach v --host $HOST | grep '^nvme.*127.0.0.1' | sh -e && wait_for test -b /dev/nvme0n1")
        .map(drop)
}

fn write_with_losses(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("dd if=/dev/urandom of=/dev/nvme0n1 bs=4k count=16 oflag=direct && metric agent_fabric_associations | grep 'rdma.* 1$'")?;
    guest.run("metric initiator_disconnects > before; for n in 1 2; do tc qdisc add dev e$n root netem loss 1%; done")?;
    guest.run(&format!(
        "{LOAD} > fio.log; status=$?; grep -E 'err=| lat .*max' fio.log; test $status = 0"
    ))?;
    guest.run("lost=$(($(dropped e1) + $(dropped e2))); echo $lost packets were lost; test $lost -ge 10")?;
    guest
        .run("metric initiator_disconnects | cmp - before && weft volume show v | grep 'health *healthy'")
        .map(drop)
}
