//! Two guests share a volume through different nodes: OCFS2, and then fencing with reservations.

use std::path::Path;

use anyhow::ensure;
use weft_chaos::guest::{Drives, Shell};
use weft_node::local_cluster::Adapter;

use super::{attach_guest_with, cluster};

const SETUP: [&str; 5] = [
    "hostname $NODE && ip addr flush dev eth0 && ip addr add $ADDRESS/24 dev eth0 && wait_for test -b /dev/nvme0n1",
    "PATH=$TOOLS/bin:$PATH && cp $TOOLS/bin/ocfs2_hb_ctl /sbin/ && mkdir -p /dlm /etc/ocfs2 && ln -s /proc/mounts /etc/mtab",
    "for module in $(cat $TOOLS/lib/modules/order); do insmod $TOOLS/lib/modules/$module; done; mount -t ocfs2_dlmfs dlm /dlm",
    "o2cb add-cluster weft && o2cb add-node --ip 10.0.3.1 weft a && o2cb add-node --ip 10.0.3.2 weft b",
    "o2cb register-cluster weft",
];

const READ: &str = "dd if=/dev/nvme0n1 of=/dev/null bs=4k count=1 iflag=direct";
const WRITE: &str = "dd if=/dev/zero of=/dev/nvme0n1 bs=4k count=1 oflag=direct";

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 3)?;
    agents.weft_ok(&["volume", "create", "disk", "--size", "256MiB", "--ec", "2+1"])?;
    let adapter = Adapter::new(&agents, program, folder.path(), "adapter")?;
    let boot = |name: &str, other: &str, number: u8, socket: &str| {
        let link = |name: &str| folder.path().join(format!("{name}.link")).display().to_string();
        let network = format!(
            "dgram,id=n0,local.type=unix,local.path={},remote.type=unix,remote.path={}",
            link(name),
            link(other)
        );
        let drives = Drives {
            options: &agents.weft_ok(&["vm", "qemu", "--memory-mib", "512", socket])?,
            more: &[
                "-netdev",
                &network,
                "-global",
                &format!("virtio-net-pci.mac=52:54:00:00:00:0{number}"),
            ],
            firmware: None,
        };
        let address = format!("10.0.3.{number}");
        Shell::start(
            name,
            &[("NODE", name), ("ADDRESS", &address), ("TOOLS", "/opt/ocfs2")],
            &drives,
            None,
        )
    };
    let at_agent = attach_guest_with(&agents, folder.path(), "disk", 0, &[])?;
    let mut a = boot("a", "b", 1, &at_agent.display().to_string())?;
    let mut b = boot(
        "b",
        "a",
        2,
        &adapter.attach(&agents, "disk", "--vfio-user", 1, &["--shared"])?,
    )?;
    for guest in [&mut a, &mut b] {
        guest.wait()?;
        SETUP.iter().try_for_each(|line| guest.run(line).map(drop))?;
    }
    a.run("mkfs.ocfs2 -q -b 4096 -N 2 -J size=8M /dev/nvme0n1")?;
    for guest in [&mut a, &mut b] {
        guest.run("mount.ocfs2 /dev/nvme0n1 /mnt")?;
    }
    for guest in [&mut a, &mut b] {
        guest.send("cd /mnt && head -c 4194304 /dev/urandom > $NODE && sha256sum $NODE > $NODE.sum && for n in $(seq 50); do echo $NODE >> both; done")?;
    }
    a.wait()?;
    b.wait()?;
    for guest in [&mut a, &mut b] {
        guest.run("sha256sum -c a.sum b.sum && [ $(wc -l < both) = 100 ] && cd / && umount /mnt")?;
    }
    b.run("fsck.ocfs2 -f -n /dev/nvme0n1")?;

    // Type 3 is Write Exclusive, Registrants Only, and action 2 is Preempt and Abort.
    let register = |key| format!("nvme resv-register /dev/nvme0n1 --nrkey={key} --rrega=0");
    let fence = |key, other| {
        format!("nvme resv-acquire /dev/nvme0n1 --crkey={key} --prkey={other} --rtype=3 --racqa=2")
    };
    let is_fenced = format!("{READ} && ! {WRITE}");
    a.run(&register(1))?;
    b.run(&register(2))?;
    a.run("nvme resv-acquire /dev/nvme0n1 --crkey=1 --rtype=3 --racqa=0")?;
    b.run(WRITE)?;
    a.run(&format!("{} && {WRITE}", fence(1, 2)))?;
    b.run(&is_fenced)?;
    b.run(&format!("{} && {} && {WRITE}", register(2), fence(2, 1)))?;
    a.run(&is_fenced)?;
    let report = a.run("nvme resv-report /dev/nvme0n1 --eds --output-format=json")?;
    let report: serde_json::Value = serde_json::from_str(&report)?;
    ensure!(
        report["regctl"] == 1 && report["regctlext"][0]["rkey"] == 2,
        "{report}"
    );
    let shown = agents.weft_json(&["volume", "show", "disk"])?;
    let registrants = &shown["info"]["registrants"];
    ensure!(
        registrants[0]["key"] == "0x2" && registrants[1].is_null(),
        "{registrants}"
    );
    a.exit()?;
    b.exit()
}
