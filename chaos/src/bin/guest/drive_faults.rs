//! What the kernel does to an agent's I/O: protection information, a drive whose queue is frozen, and a host on the same kernel.

use std::path::Path;

use serde_json::json;
use weft_chaos::guest::{Drives, Shell};

use super::nvme::{self, Nvme};
use super::{GUEST_HOSTNQN, agent_config};

const SETUP: [&str; 5] = [
    "cd /tmp; start() { weft agent --config /tmp/$1.toml 2>> /tmp/$1.log & }",
    "node() { s=$(grep -l \"^$1 \" /sys/block/nvme*n1/device/serial) && s=${s%/device/serial} && echo ${s##*/}; }",
    "wait_for node protected && wait_for node hung && wait_for node healthy",
    "disk() { s=$(grep -lF $(grep -o 'nqn.2026[^ ]*' $1.sh | head -n1 | tr -d \"'\") /sys/class/nvme-subsystem/*/subsysnqn) \
     && ls ${s%/*} | grep '^nvme.*n1$'; }",
    "connect() { wait_for weft volume create $1 --size 64MiB --pool $1 --ec 1+0 --no-redundancy && weft volume attach $1 --host $HOST | grep '^nvme' \
     | sed 's/-k 5/-k 60/' > $1.sh && grep connect $1.sh && wait_for sh $1.sh && wait_for disk $1; }",
];

/// Runs `test` with one agent, which has a pool of one drive for each of `pools`. A pool is named after its drive's serial number.
fn with_pools(program: &Path, test: impl FnOnce(&mut Shell) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let pools = [("protected", "scm"), ("hung", "qlc"), ("healthy", "tlc")];
    let directory = tempfile::tempdir()?;
    let options = nvme::options(
        directory.path(),
        &[Nvme::PROTECTED, Nvme::plain("hung"), Nvme::plain("healthy")],
    )?;
    let more = Vec::from_iter(options.iter().map(String::as_str));
    let drives = Drives {
        more: &more,
        ..Drives::default()
    };
    let mut guest = Shell::start("guest", &[("HOST", GUEST_HOSTNQN)], &drives, Some(program))?;
    guest.wait()?;
    SETUP.iter().try_for_each(|line| guest.run(line).map(drop))?;
    let tables = pools
        .map(|(_, class)| format!(r#"[[drive]]\npath = "/dev/%s"\nclass = "{class}"\n"#))
        .concat();
    let config = agent_config("a", "127.0.0.1", &tables);
    guest.run(&format!(
        "printf '{config}' $(node protected) $(node hung) $(node healthy) > a.toml && start a"
    ))?;
    guest.run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 && weft cluster set --node-timeout 10s")?;
    for (pool, class) in pools {
        guest.run(&format!("weft pool create {pool} --class {class} --ec 1+1"))?;
    }
    let result = test(&mut guest);
    if result.is_err() {
        guest.run("tail -n 20 a.log; dmesg | tail -n 20; weft drive list; true")?;
    }
    result.and_then(|()| guest.exit())
}

/// The data of a host's small writes lies at any address in the target's receive buffer.
pub(super) fn protection(program: &Path) -> anyhow::Result<()> {
    with_pools(program, |guest| {
        guest.run(
            "connect protected && test $(cat /sys/block/$(node protected)/integrity/write_generate) = 1",
        )?;
        guest.run(
            "timeout 120 fio --name=v --filename=/dev/$(disk protected) --direct=1 --ioengine=io_uring --iodepth=32 --rw=randwrite \
             --bs=4k --size=4m --verify=crc32c --verify_fatal=1 --verify_state_save=0 > fio.log || { cat fio.log; false; }",
        )?;
        guest.run("! dmesg | grep -iE 'guard|protection error|i/o error' && ! weft drive list | grep -E 'failed|unreachable'")?;
        // The data of a stripe is one command, not one for each of the 1,024 blocks.
        guest.run("commands=$(awk '{print $5}' /sys/block/$(node protected)/stat); echo $commands; test $commands -lt 1024").map(drop)
    })
}

/// The host writes from huge pages to the agent on its own kernel. Some writes span two huge pages.
pub(super) fn local_host(program: &Path) -> anyhow::Result<()> {
    with_pools(program, |guest| {
        guest.run("connect healthy && echo always > /sys/kernel/mm/transparent_hugepage/enabled")?;
        guest.run(
            "(fio --name=v --filename=/dev/$(disk healthy) --direct=1 --ioengine=io_uring --iodepth=32 --rw=write --bs=252k \
             --size=16m --verify=crc32c --verify_fatal=1 --verify_state_save=0 > fio.log; echo $? > ended) &",
        )?;
        guest.run("has_crashed() { dmesg | grep usercopy:; }; has_ended() { test -s ended || has_crashed; }; wait_for has_ended")?;
        guest
            .run("! has_crashed && test $(cat ended) = 0 && grep 'thp_fault_alloc [1-9]' /proc/vmstat")
            .map(drop)
    })
}

pub(super) fn hang(program: &Path) -> anyhow::Result<()> {
    with_pools(program, |guest| {
        guest.run("connect hung && connect healthy && for v in hung healthy; do dd if=/dev/urandom of=/dev/$(disk $v) bs=1M count=4 oflag=direct; done")?;
        // The kernel splits every longer read, which needs one of its workers.
        guest.run("echo 4 > /sys/block/$(node healthy)/queue/max_sectors_kb")?;
        let throttle = |bps: u32| json!({ "device": "hung", "bps": bps, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0 });
        guest.monitor("block_set_io_throttle", &throttle(1))?;
        // A change of the scheduler freezes the queue, as a reset does, until the commands in flight have ended.
        guest.run("for n in 1 2; do dd if=/dev/$(node hung) of=/dev/null bs=4k count=1 iflag=direct 2> /dev/null & done; sleep 1")?;
        guest.run("(echo mq-deadline > /sys/block/$(node hung)/queue/scheduler) & sleep 1")?;
        guest.run("DISK=$(disk hung); for n in $(seq 24); do dd if=/dev/$DISK of=/dev/null bs=4k count=1 skip=$((n * 32)) iflag=direct 2> /dev/null & done; sleep 2")?;
        guest.run(
            "(dd if=/dev/$(disk healthy) of=/dev/null bs=1M count=4 iflag=direct && touch read) & sleep 8",
        )?;
        let read = guest.run("workers=$(cat /proc/$(pidof weft)/task/*/comm | grep -c iou-wrk); echo $workers; test -e read && test $workers -gt 8");
        guest.monitor("block_set_io_throttle", &throttle(0))?;
        read.map(drop)
    })
}
