//! Two agents in a guest reach the LUNs of the kernel's LIO target, each through an initiator of its own.

use std::path::Path;

use anyhow::{Context as _, ensure};
use weft_chaos::guest::{Drives, Shell};

const SETUP: [&str; 16] = [
    "PATH=$TOOLS/bin:$PATH IQN=iqn.2026-11.io.weft.test:array LIO=/sys/kernel/config/target",
    "mkdir -p /var/target/pr /etc/iscsi /var/lib/iscsi /run/lock && echo root:x:0:0::/:/bin/sh > /etc/passwd",
    "for module in $(cat $TOOLS/lib/modules/order); do insmod $TOOLS/lib/modules/$module; done; TPG=$LIO/iscsi/$IQN/tpgt_1",
    "store() { mkdir -p $1 && echo fd_dev_name=/tmp/lun$2,fd_dev_size=167772160 > $1/control && echo 1 > $1/enable && echo 1 > $1/attrib/emulate_tpu; }",
    "lun() { store $LIO/core/fileio_0/d$1 $1 && mkdir -p $TPG/lun/lun_$1 && ln -s $LIO/core/fileio_0/d$1 $TPG/lun/lun_$1/d; }",
    "lun 0 && lun 1 && mkdir $TPG/np/127.0.0.1:3260 && cd $TPG/attrib && echo 0 > authentication && echo 1 > generate_node_acls",
    "echo 1 > cache_dynamic_acls && echo 0 > demo_mode_write_protect && echo 1 > $TPG/enable && cd /tmp",
    "echo InitiatorName=iqn.2026-11.io.weft.test:guest > /etc/iscsi/initiatorname.iscsi && : > /etc/iscsi/iscsid.conf",
    "iscsid -f 2> /tmp/iscsid.log &",
    // From here on as in the manual.
    "node() { iface=$1; shift; iscsiadm -m node -T $IQN -p 127.0.0.1:3260,1 -I $iface \"$@\"; }",
    "iface() { iscsiadm -m iface -I $1 -o new && iscsiadm -m iface -I $1 -o update -n iface.initiatorname -v $IQN-$1; }",
    "add() { iface $1 && node $1 -o new && node $1 -o update -n node.session.timeo.replacement_timeout -v -1; }",
    // As udev would.
    "name() { s=$(grep -l $IQN-$1 /sys/class/iscsi_session/*/initiatorname) && d=$(ls ${s%/*}/device/t*/*:$2/block) && ln -sf /dev/$d /dev/$1$2; }",
    "login() { wait_for node $1 --login && wait_for name $1 0 2> /dev/null && wait_for name $1 1 2> /dev/null; }",
    "add a && add b && login a && login b",
    "start() { weft agent --config /tmp/$1.toml 2>> /tmp/$1.log & echo $! > /tmp/$1.pid; }; stop() { kill -9 $(cat /tmp/$1.pid); }",
];

const IS_ONLINE: &str = "is_online() { weft drive list | grep \"^a-a0 .*online.*hdd.* $1 \"; }";

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let mut guest = Shell::start(
        "guest",
        &[("TOOLS", "/opt/iscsi")],
        &Drives::default(),
        Some(program),
    )?;
    guest.wait()?;
    SETUP
        .iter()
        .chain([&IS_ONLINE])
        .try_for_each(|line| guest.run(line).map(drop))?;
    form_cluster(&mut guest)?;
    let result = run(&mut guest);
    if result.is_err() {
        guest.run("tail -n 30 /tmp/a.log /tmp/b.log; dmesg | tail; weft drive list")?;
    }
    result.and_then(|()| guest.exit())
}

/// Node b has a file and the only vote, and node a has LUN 0.
fn form_cluster(guest: &mut Shell) -> anyhow::Result<()> {
    for (name, address, drive) in [("b", "127.0.0.1", "/tmp/file"), ("a", "127.0.0.2", "/dev/a0")] {
        let config = super::agent_config(name, address, &format!(r#"[[drive]]\npath = "{drive}"\n"#));
        guest.run(&format!("printf '{config}' > /tmp/{name}.toml"))?;
    }
    guest.run("truncate -s 160M /tmp/file && start b && start a")?;
    guest.run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 && weft cluster set --node-timeout 10s")?;
    guest.run("wait_for weft join --agent 127.0.0.2:7420 && wait_for is_online a")?;
    guest
        .run("has_array() { weft drive show a-a0 | grep $IQN; }; wait_for has_array")
        .map(drop)
}

fn run(guest: &mut Shell) -> anyhow::Result<()> {
    let add = "weft drive add --agent 127.0.0.1:7420 --path";
    expect_refusal(guest, &format!("{add} /dev/b0 --force"), "which serves it")?;
    expect_refusal(guest, &format!("{add} /dev/b1"), "lies in the same array")?;
    expect_write_refused(guest, "/dev/b0")?;

    // The target goes away in the middle of the writes.
    guest.run("head -c 24m /dev/urandom > image && written() { awk '{print $7}' /sys/block/$(basename $(readlink /dev/a0))/stat; }")?;
    guest.run("before=$(written); weft volume import image v --ec 1+1 & import=$!")?;
    guest.run("is_writing() { [ $(written) -gt $((before + 4096)) ]; }; wait_for is_writing && echo 0 > $TPG/enable")?;
    guest
        .run("[ $(written) -lt $((before + 49152)) ] && sleep 15 && echo 1 > $TPG/enable && wait $import")?;
    guest.run("is_whole() { weft volume show v | grep 'health *healthy'; }; wait_for is_online a && wait_for is_whole")?;
    let compare = "rm -f copy && wait_for weft volume export v copy && cmp image copy";
    guest.run(compare)?;

    // As after a reboot, the session is another one, and the LUN's former name is gone.
    guest.run("stop a && node a --logout && node b --logout && rm /dev/a0 /dev/b0 && start a && sleep 5 && wait_for node a --login")?;
    guest.run("wait_for grep -q 'found by its label' /tmp/a.log && login b && name a 0")?;
    guest.run("has_returned() { is_online a && dd if=/dev/a0 of=/dev/null count=1 && is_whole; }; wait_for has_returned")?;
    guest.run(compare)?;

    guest.run("is_down() { weft node list | grep '^a .*down'; }; stop a && wait_for is_down")?;
    expect_refusal(
        guest,
        &format!("{add} /dev/b0"),
        "`weft drive add --force` moves it here",
    )?;
    guest.run(&format!("{add} /dev/b0 --force && wait_for is_online b"))?;
    expect_write_refused(guest, "/dev/a0")?;
    guest.run(compare)?;

    // The target refuses discards although it has announced them.
    guest.run("stop b; echo 0 > $LIO/core/fileio_0/d1/attrib/emulate_tpu && weft drive check --path /dev/b1 --write").map(drop)
}

fn expect_refusal(guest: &mut Shell, command: &str, text: &str) -> anyhow::Result<()> {
    let said = guest.run(&format!("! {command} 2>&1"))?;
    ensure!(said.contains(text), "{command}: {said}");
    Ok(())
}

/// The block is one that holds nothing.
fn expect_write_refused(guest: &mut Shell, device: &str) -> anyhow::Result<()> {
    let write = format!("dd if=/dev/zero of={device} bs=4k seek=40000 count=1 oflag=direct conv=notrunc");
    // The first command after a preemption is only told of that.
    guest
        .run(&format!("! {write} && ! {write}"))
        .map(drop)
        .context("a LUN can be written without its reservation")
}
