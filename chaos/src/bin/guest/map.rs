//! Two guests map one volume with the kernel's NVMe/TCP host, and write in turns, as two servers do in a live migration.

use std::path::Path;

use anyhow::Context as _;
use weft_chaos::guest::{Drives, Shell};

use super::{expect, network};

/// `turn N` checks that block N - 1 has the last turn's data, and writes block N.
const FUNCTIONS: [&str; 4] = [
    "hostname $NODE; block() { yes $1 | head -c 4096; }",
    "has() { [ \"$(dd if=/dev/weft/$1 bs=4k skip=$2 count=1 iflag=direct | md5sum)\" = \"$(block $2 | md5sum)\" ]; }",
    "put() { block $1 > /tmp/block && dd if=/tmp/block of=/dev/weft/disk bs=4k seek=$1 oflag=direct; }",
    "turn() { has disk $(($1 - 1)) && put $1; }; has_paths() { [ $(ls /sys/class/nvme | wc -l) = $1 ]; }",
];

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut agents = network::agents(program, folder.path());
    network::form(&mut agents, 3)?;
    for volume in ["disk", "other"] {
        agents.weft_ok(&["volume", "create", volume, "--size", "64MiB", "--ec", "2+1"])?;
        agents.wait_until_served(volume)?;
    }
    let cluster = agents.control_addresses().join(",");
    let boot = |name| {
        let variables = [("NODE", name), ("WEFT_CLUSTER", cluster.as_str())];
        Shell::start(name, &variables, &Drives::default(), Some(program))
    };
    let mut a = boot("a")?;
    let mut b = boot("b")?;
    for guest in [&mut a, &mut b] {
        guest.wait()?;
        FUNCTIONS.iter().try_for_each(|line| guest.run(line).map(drop))?;
    }

    a.run("weft volume map disk --queues 1 && put 0 && turn 1")?;
    expect(
        &mut a,
        "! weft volume map disk --queues 2 2>&1",
        "is mapped with 1",
    )?;
    expect(&mut b, "! weft volume map disk 2>&1", "is in use by")?;
    b.run("weft volume map disk --shared && turn 2")?;
    a.run("turn 3")?;
    let owner = agents.owner("disk")?;
    agents.kill(owner)?;
    b.run("turn 4")?;
    a.run("turn 5")?;
    agents.start(owner)?;
    // A path that was deleted by hand returns with the same number of queues.
    a.run("echo 1 > /sys/class/nvme/nvme1/delete_controller && wait_for has_paths 3")?;
    a.run("has_one_queue() { [ \"$(cat /sys/class/nvme/*/queue_count | sort -u)\" = 2 ]; }; wait_for has_one_queue")?;

    a.run("sleep 1000 < /dev/weft/disk & user=$!; wait_for test -b /proc/$user/fd/0")?;
    expect(&mut a, "! weft volume unmap disk 2>&1", "is in use by process")?;
    expect(&mut a, "! weft volume unmount disk /mnt 2>&1", "is mapped as")?;
    a.run("turn 6; kill $user; weft volume unmap disk && has_paths 0 && ! test -L /dev/weft/disk")?;
    b.run("turn 7")?;

    agents.weft_ok(&["snapshot", "create", "disk@seven"])?;
    agents.weft_ok(&["volume", "resize", "disk", "--size", "128MiB"])?;
    b.run("weft volume map disk && [ $(blockdev --getsize64 /dev/weft/disk) = 134217728 ]")?;
    a.run(
        "weft volume map disk@seven && has disk@seven 7 && [ $(blockdev --getro /dev/weft/disk@seven) = 1 ]",
    )?;
    a.run("weft volume unmap disk@seven")?;

    // The kernel gives the node of a device that has vanished to the next device.
    b.run("node=$(readlink -f /dev/weft/disk); kill $(grep -la 'repair-path[s]' /proc/[0-9]*/cmdline | cut -d/ -f3)")?;
    b.run(
        "for path in /sys/class/nvme/*; do echo 1 > $path/delete_controller; done; wait_for test ! -e $node",
    )?;
    b.run("weft volume map other && [ $(readlink -f /dev/weft/other) = $node ] && ! test -e /dev/weft/disk")?;
    expect(
        &mut b,
        "! weft volume map disk --as other 2>&1",
        "belongs to another volume",
    )?;
    b.run("weft volume map disk && turn 8 && weft volume unmap other")?;

    // A write that waited for the next attach would land on another host's data.
    let hosts = agents.weft_json(&["volume", "show", "disk"])?["info"]["allowed_hosts"].take();
    let host = hosts[0].as_str().context("the volume has no host")?;
    agents.weft_ok(&["volume", "detach", "disk", "--host", host])?;
    b.run("! put 9 && wait_for has_paths 0")?;
    b.run("weft volume map disk && ! has disk 9 && weft volume unmap disk")?;
    let hosts = agents.weft_json(&["host", "list"])?;
    anyhow::ensure!(hosts == serde_json::json!([]), "hosts are left: {hosts}");
    a.exit()?;
    b.exit()
}
