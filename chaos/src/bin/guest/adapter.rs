//! Guests of `weft adapter` under fio with verify: agents and adapters come and go, and the guest changes its server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;
use weft_chaos::guest::{Drives, Shell};
use weft_node::local_cluster::{Adapter, Agents};

use super::cluster;
use super::follow::drive_bytes;

/// Waits until the guest has commands in the adapter, so that a fault meets some.
fn wait_for_load(agents: &Agents, adapter: &Adapter) -> anyhow::Result<()> {
    agents.wait_until("commands are in flight", |agents| {
        adapter
            .status(agents)
            .is_ok_and(|status| status["attachments"][0]["outstanding"] != 0)
    })
}

fn boot(agents: &Agents, name: &str, sockets: &[&str], more: &[&str]) -> anyhow::Result<Shell> {
    let options = agents.weft_ok(&[&["vm", "qemu", "--memory-mib", "512"], sockets].concat())?;
    let drives = Drives {
        options: &options,
        more,
        firmware: None,
    };
    Shell::start(name, &[], &drives, None)
}

/// One guest with an NVMe drive and a virtio disk.
pub(super) fn outlives_its_agent(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut agents = cluster(program, folder.path(), 4)?;
    let mut adapter = Adapter::new(&agents, program, folder.path(), "a")?;
    let mut sockets = Vec::new();
    for (volume, protocol) in [("nvme", "--vfio-user"), ("virtio", "--vhost-user")] {
        let layout = ["--size", "32MiB", "--ec", "2+1", "--block-bytes", "512"];
        agents.weft_ok(&[&["volume", "create", volume], &layout[..]].concat())?;
        agents.weft_ok(&["volume", "move", volume, "--to", &agents.list[3].config.name])?;
        sockets.push(adapter.attach(&agents, volume, protocol, 3, &[])?);
    }
    let mut guest = boot(&agents, "guest", &[&sockets[0], "--vhost-user", &sockets[1]], &[])?;
    guest.wait()?;
    guest.run("start_load nvme0n1 && start_load vda")?;
    let sectors =
        guest.run("cd /sys/block && cat nvme0n1/queue/*cal_block_size vda/queue/*cal_block_size")?;
    ensure!(
        sectors == "512\n4096\n512\n4096",
        "logical and physical sectors: {sectors}"
    );
    guest.run("nvme ns-descs /dev/nvme0n1 | grep nguid")?;

    wait_for_load(&agents, &adapter)?;
    println!("the agent is killed");
    agents.kill(3)?;
    guest.run("goes_on nvme0n1 vda")?;
    wait_for_load(&agents, &adapter)?;
    println!("the adapter is upgraded");
    adapter.upgrade(&agents)?;
    guest.run("goes_on nvme0n1 vda")?;
    agents.start(3)?;
    agents.wait_for_drives(4)?;

    let owner = agents.owner("virtio")?;
    wait_for_load(&agents, &adapter)?;
    println!("an owner stands still until it is fenced");
    agents.pause(owner)?;
    guest.run("goes_on nvme0n1 vda && goes_on nvme0n1 vda")?;
    agents.resume(owner)?;
    guest.run("goes_on nvme0n1 vda")?;

    for (volume, name) in [("nvme", "nvme0n1"), ("virtio", "vda")] {
        agents.weft_ok(&["volume", "resize", volume, "--size", "48MiB"])?;
        guest.run(&format!("wait_for grep -qx {} /sys/block/{name}/size", 48 << 11))?;
    }
    guest.run("stop_load")?;
    guest.run("blkdiscard -o 0 -l 1048576 /dev/vda && cmp -n 1048576 /dev/vda /dev/zero")?;
    guest.exit()
}

/// A guest with a virtio disk survives a killed adapter, and migrates to another node.
pub(super) fn migrates(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 3)?;
    // Beside this much live data, what the load overwrites does not start compaction, whose copies would count.
    let image = folder.path().join("image");
    std::fs::write(&image, vec![0x5a; 256 << 20])?;
    let image = image.to_str().context("the image's path")?;
    agents.weft_ok(&["volume", "import", image, "disk", "--ec", "2+1"])?;
    let mut from = Adapter::new(&agents, program, folder.path(), "from")?;
    let to = Adapter::new(&agents, program, folder.path(), "to")?;
    agents.wait_until_served("disk")?;
    let first = agents.owner("disk")?;
    let second = (first + 1) % agents.list.len();
    let old_socket = from.attach(&agents, "disk", "--vhost-user", first, &[])?;
    let mut old = boot(&agents, "old", &["--vhost-user", &old_socket], &[])?;
    old.wait()?;
    // Beyond the part that the load overwrites.
    old.run(
        "head -c 8388608 /dev/urandom > /tmp/kept && dd if=/tmp/kept of=/dev/vda bs=1M seek=16 oflag=direct",
    )?;
    old.run("start_load vda")?;

    wait_for_load(&agents, &from)?;
    println!("the adapter is killed");
    from.kill(&agents)?;
    from.start(&agents)?;
    old.run("goes_on vda && goes_on vda")?;

    let copied = drive_bytes(&agents, "copy")?;
    let socket = to.attach(&agents, "disk", "--vhost-user", second, &["--incoming"])?;
    let mut new = boot(
        &agents,
        "new",
        &["--vhost-user", &socket],
        &["-incoming", "defer"],
    )?;
    let uri = json!({ "uri": format!("unix:{}", folder.path().join("migration").display()) });
    new.monitor("migrate-incoming", &uri)?;
    old.monitor("migrate", &uri)?;
    let migration = loop {
        let migration = old.monitor("query-migrate", &json!({}))?;
        if matches!(migration["status"].as_str(), Some("completed" | "failed")) {
            break migration;
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    ensure!(migration["status"] == "completed", "{migration}");
    new.run("goes_on vda && goes_on vda")?;
    drop(old);
    from.run(
        &agents,
        &["volume", "detach", "disk", "--vhost-user", &old_socket],
    )?;
    agents.wait_until("the volume follows its guest", |agents| {
        agents.owner("disk").is_ok_and(|owner| owner == second)
    })?;
    new.run("goes_on vda && stop_load")?;
    new.run("dd if=/dev/vda bs=1M skip=16 count=8 iflag=direct | cmp - /tmp/kept")?;
    let copied = drive_bytes(&agents, "copy")? - copied;
    let rounds = migration["ram"]["dirty-sync-count"]
        .as_u64()
        .context("rounds of the migration")?;
    println!(
        "migrated in {rounds} rounds, with a pause of {} ms; {copied} bytes of the volume copied",
        migration["downtime"]
    );
    ensure!(copied == 0.0, "{copied} bytes were copied for a migration");
    new.exit()
}
