//! Two agents in a guest, each with two zoned drives and a fast one. A write beside a write pointer would fail its drive.

use std::path::Path;

use weft_chaos::guest::{Drives, Shell};

use super::expect;

const SETUP: [&str; 6] = [
    "for module in $(cat $TOOLS/lib/modules/order); do insmod $TOOLS/lib/modules/$module $(echo $module | grep -q null && echo nr_devices=0); done",
    "start() { weft agent --config /tmp/$1.toml 2>> /tmp/$1.log & echo $! > /tmp/$1.pid; }",
    "stop() { kill -9 $(cat /tmp/$1.pid); wait $(cat /tmp/$1.pid); true; }",
    "is_whole() { weft volume show v | grep 'health *healthy'; }",
    "is_same() { weft volume export v - | cmp - image; }",
    "cd /tmp",
];

/// The image and both fast drives are files in the guest's memory, beside the agents.
const MEMORY: [&str; 2] = ["-m", "3072"];

/// Zones as on a common ZNS drive, so that chunks have 1 GiB. The volume reaches rows beyond 16 bits. A command has
/// 128 KiB at most, which is less than a shard.
pub(super) fn zns(program: &Path) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut options = Vec::new();
    for index in 0..4 {
        let path = directory.path().join(index.to_string());
        std::fs::File::create(&path)?.set_len(48 << 30)?;
        options.extend([
            "-drive".to_owned(),
            format!("file={},id=z{index},if=none,format=raw,discard=unmap,cache=unsafe", path.display()),
            "-device".to_owned(),
            format!("nvme,serial=z{index},id=c{index},mdts=5"),
            "-device".to_owned(),
            format!(
                "nvme-ns,bus=c{index},drive=z{index},logical_block_size=4096,physical_block_size=4096,zoned=on,\
                 zoned.zone_size=2G,zoned.zone_capacity=1077M,zoned.max_open=4,zoned.max_active=6"
            ),
        ]);
    }
    let more = Vec::from_iter(options.iter().map(String::as_str));
    with_cluster(
        program,
        &more,
        "wait_for test -b /dev/nvme3n1 && drive() { echo /dev/nvme$1n1; }",
        |guest| {
            expect(
                guest,
                "weft drive show a-nvme0n1",
                "3 open at most; chunks of 1 GiB",
            )?;
            guest.run("head -c 10m /dev/urandom > part && for _ in $(seq 30); do cat part; done > image")?;
            guest.run("weft volume import image v --pool bulk && is_same")?;
            survive_faults(guest, "nvme0n1")
        },
    )
}

/// Zones of 12 MiB on drives that are overwritten until compaction has reused them.
pub(super) fn null_blk(program: &Path) -> anyhow::Result<()> {
    let settings = "size=320 blocksize=512 memory_backed=1 zoned=1 zone_size=16 zone_capacity=12 zone_nr_conv=2 \
                    zone_max_open=6 zone_max_active=8 power=1";
    let create = format!(
        "drive() {{ echo /dev/z$1; }}; for z in z0 z1 z2 z3; do d=/sys/kernel/config/nullb/$z; mkdir $d; \
         for setting in {settings}; do echo ${{setting#*=}} > $d/${{setting%=*}}; done; done"
    );
    with_cluster(program, &[], &create, |guest| {
        guest.run("head -c 32m /dev/urandom > image")?;
        // Together they are more than the drives hold.
        guest.run("(set -e; for n in $(seq 9); do weft volume import image v$n --pool bulk; weft volume delete v$n; done)")?;
        guest.run("weft volume import image v --pool bulk && is_same")?;
        survive_faults(guest, "z0")
    })
}

/// Runs `test` on a cluster with the zoned pool `bulk`. `create` makes the drives, and a function `drive` that names them.
fn with_cluster(
    program: &Path,
    more: &[&str],
    create: &str,
    test: impl FnOnce(&mut Shell) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let drives = Drives {
        more: &[more, &MEMORY].concat(),
        ..Drives::default()
    };
    let mut guest = Shell::start("guest", &[("TOOLS", "/opt/zoned")], &drives, Some(program))?;
    guest.wait()?;
    SETUP
        .iter()
        .chain([&create])
        .try_for_each(|line| guest.run(line).map(drop))?;
    let result = form_cluster(&mut guest).and_then(|()| test(&mut guest));
    if result.is_err() {
        guest.run("tail -n 40 /tmp/a.log /tmp/b.log; dmesg | tail; weft drive list; weft health; true")?;
    }
    result.and_then(|()| guest.exit())
}

fn form_cluster(guest: &mut Shell) -> anyhow::Result<()> {
    for (name, address, first) in [("a", "127.0.0.1", 0), ("b", "127.0.0.2", 2)] {
        let drives = format!(
            r#"[[drive]]\npath = "/tmp/{name}-fast"\nclass = "scm"\n[[drive]]\npath = "%s"\n[[drive]]\npath = "%s"\n"#
        );
        let config = super::agent_config(name, address, &drives);
        guest.run(&format!(
            "printf '{config}' $(drive {first}) $(drive {}) > {name}.toml",
            first + 1
        ))?;
        guest.run(&format!("truncate -s 1200M {name}-fast && start {name}"))?;
    }
    guest.run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 && weft cluster set --node-timeout 10s")?;
    guest.run("wait_for weft join --agent 127.0.0.2:7420 && weft pool create fast --class scm --ec 1+1")?;
    guest.run("weft pool create bulk --class zoned --ec 1+1")?;
    expect(
        guest,
        "! weft volume create v --pool bulk --size 1GiB 2>&1",
        "--fast-pool NAME",
    )?;
    guest
        .run("weft pool set bulk --fast-pool fast && weft drive list")
        .map(drop)
}

/// Checks the volume after a restart of both agents, a rebuild of the drive `lost` of node a, and a recovery.
fn survive_faults(guest: &mut Shell, lost: &str) -> anyhow::Result<()> {
    guest.run("stop a; stop b; start a; start b; wait_for is_whole && wait_for is_same")?;
    guest.run(&format!(
        "weft drive out a-{lost} && is_empty() {{ weft drive list | grep 'a-{lost} .* 0 B '; }}"
    ))?;
    guest.run("wait_for is_empty && wait_for is_whole && is_same")?;
    guest.run("stop a; stop b; rm -r a b; start a; start b")?;
    guest.run(
        "wait_for weft recover --cluster 127.0.0.1:7420,127.0.0.2:7420 --yes && wait_for is_whole && is_same",
    )?;
    guest.run("weft volume delete v && truncate -s 16M image && wait_for weft volume import image v --pool bulk && is_same")?;
    guest.run(&format!(
        "weft drive drain a-{lost} --wait && weft drive remove a-{lost} --erase"
    ))?;
    guest.run(&format!(
        "$TOOLS/bin/blkzone report /dev/{lost} > zones && ! grep -E 'zcond: *(2|3|4|14)' zones"
    ))?;
    guest.run("! dmesg | grep -iE 'i/o error|zone.*error' && ! grep -E 'drive is gone|too many zones' a.log b.log").map(drop)
}
