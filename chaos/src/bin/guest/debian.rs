//! Installs the package on Debian 12 as the manual says, on NVMe drives of several kinds. Then the drives are reset, pulled and
//! put in another order.
//!
//! The guest is the first server. The other two servers are services in its network namespaces.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use weft_chaos::guest::{Drives, Shell};

use super::expect;
use super::nvme::{self, Nvme};

const GUIDE: &str = include_str!("../../../../docs/operating/install.md");

/// In the order of the first boot. The guide gives the second drive to the first server, which then gets four more.
const DRIVES: [Nvme; 9] = [
    Nvme::plain("foreign"),
    Nvme::PROTECTED,
    Nvme::plain("plain"),
    Nvme::plain("cached"),
    Nvme::plain("native4k").with_namespace(",logical_block_size=4096,physical_block_size=4096"),
    Nvme::plain("short").with_controller(",mdts=3"),
    Nvme::plain("second"),
    Nvme::plain("cache"),
    Nvme::plain("blank"),
];

const FUNCTIONS: [&str; 8] = [
    "export HOME=/root SYSTEMD_PAGER=cat SYSTEMD_COLORS=0 DEBIAN_FRONTEND=noninteractive; cd /root; udevadm settle",
    "node() { readlink -f /dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_$1; }",
    "all_online() { [ $(weft drive list | grep -c ' online[ ,]') = 7 ]; }",
    "is_whole() { all_online && weft volume show data | grep 'health *healthy'; }",
    "job() { fio --name=v --filename=/mnt/data/$1 --direct=1 --ioengine=io_uring --iodepth=32 --rw=randwrite --bsrange=4k-256k --size=12m \
     --verify=crc32c --verify_fatal=1 --verify_state_save=0 $2 > /tmp/fio.$1 2>&1 || { cat /tmp/fio.$1; false; }; }",
    "kernel_is_quiet() { ! dmesg | grep -iE 'guard|protection error|ref tag|i/o error|BUG:|Oops'; }",
    // Runs a command on a terminal, and pastes the secret that all three servers have here.
    "pasting() { : > screen; { wait_for grep -q 'bootstrap secret of' screen; sleep 1; echo $(cat /etc/weft/bootstrap-secret); \
     wait_for grep -q 'Script done' screen; } | script -efc \"$1\" screen; }",
    "checksums() { md5sum $(node foreign) $(node blank) | cut -d' ' -f1; }",
];

/// Gives each server a port on a bridge, at every boot.
const NETWORK: &str = "ip link add br0 type bridge; ip addr add 10.0.0.1/24 dev br0; ip link set br0 up; for n in 2 3; do \
    ip netns add s$n; ip link add v$n type veth peer name eth0 netns s$n; ip link set v$n master br0 up; \
    ip -n s$n addr add 10.0.0.$n/24 dev eth0; ip -n s$n link set eth0 up; ip -n s$n link set lo up; done";

const NETWORK_UNIT: &str = r"[Unit]\nBefore=network-online.target weft.service\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -e /root/network\n[Install]\nWantedBy=multi-user.target\n";

/// Derives the unit of server `$1` from the package's unit.
const OTHER_SERVER: &str = "other() { sed \"s|/etc/weft/agent.toml|/etc/weft/s$1.toml|; s|Directory=weft|Directory=weft$1|; \
    s|^Type=.*|&\\nNetworkNamespacePath=/run/netns/s$1|; s|^Wants=network.*|&\\nAfter=bridge.service|\" /lib/systemd/system/weft.service \
    > /etc/systemd/system/weft$1.service; n=$1; shift; ip netns exec s$n weft setup --no-start --config /etc/weft/s$n.toml \
    --data-dir /var/lib/weft$n --name server$n --address 10.0.0.$n \"$@\" && systemctl enable --now weft$n; }";

/// Returns the one line of the guide that starts with `start`.
fn guide_line(start: &str) -> anyhow::Result<String> {
    let line = GUIDE.lines().find(|line| line.starts_with(start));
    Ok(line
        .with_context(|| format!("the guide has no `{start}`"))?
        .to_owned())
}

/// Returns the package in `WEFT_PACKAGE`, or else packages `program`.
fn package(program: &Path) -> anyhow::Result<PathBuf> {
    if let Some(package) = std::env::var_os("WEFT_PACKAGE").filter(|package| !package.is_empty()) {
        return Ok(package.into());
    }
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let built = Command::new(top.join("packaging/build-deb"))
        .arg(program)
        .output()?;
    ensure!(built.status.success(), "packaging/build-deb: {built:?}");
    Ok(top.join(String::from_utf8(built.stdout)?.trim()))
}

/// Makes the system disk of a server in `directory`, with `more` of Debian's packages.
pub(super) fn make_image(program: &Path, directory: &Path, more: &[&str]) -> anyhow::Result<PathBuf> {
    let image = directory.join("system");
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("guest/make-debian"));
    let made = script.arg(package(program)?).arg(&image).args(more).status()?;
    ensure!(made.success(), "chaos/guest/make-debian: {made}");
    Ok(image)
}

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let image = make_image(program, directory.path(), &[])?;
    boot(&image, &DRIVES, |guest| {
        install(guest)?;
        use_all_drives(guest)?;
        reset_and_pull(guest)
    })?;
    // The names of two drives now lead to the foreign and the blank device.
    let mut reordered = DRIVES;
    reordered.rotate_right(3);
    reordered.swap(6, 2);
    reordered.swap(7, 3);
    boot(&image, &reordered, after_reordering)
}

/// Boots the server, runs `test`, and shuts the server down.
pub(super) fn boot(
    image: &Path,
    drives: &[Nvme],
    test: impl FnOnce(&mut Shell) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut options = nvme::options(image.parent().context("a directory")?, drives)?;
    let system = format!("if=virtio,format=raw,cache=unsafe,file={}", image.display());
    // The guest's clock counts instructions, so that this machine's load does not expire the agents' timers.
    options.extend(["-drive", &system, "-icount", "shift=1,sleep=on", "-m", "3072"].map(str::to_owned));
    let more = Vec::from_iter(options.iter().map(String::as_str));
    let attached = Drives {
        more: &more,
        ..Drives::default()
    };
    let mut guest = Shell::start("guest", &[("GUEST_ROOT", "/dev/vda")], &attached, None)?;
    guest.wait()?;
    FUNCTIONS.iter().try_for_each(|line| guest.run(line).map(drop))?;
    if let Err(error) = test(&mut guest) {
        guest
            .run("journalctl -b -u 'weft*' -n 80; dmesg | tail -n 20; weft drive list; weft health; true")?;
        return Err(error);
    }
    // The shutdown may end the shell before the shell reports this line.
    guest.send(
        "echo 0 > /run/status && systemctl --no-block --job-mode=replace-irreversibly start poweroff.target",
    )?;
    guest.exit()
}

fn install(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("modprobe -r nvme-tcp nvmet-tcp && mkfs.ext4 -q $(node foreign) && checksums > before")?;
    guest.run(&format!(
        "echo '{NETWORK}' > network && printf '{NETWORK_UNIT}' > /etc/systemd/system/bridge.service"
    ))?;
    guest.run("systemctl enable --now bridge")?;
    // QEMU's controllers all state a volatile write cache.
    guest.run("echo 'write through' > /sys/block/$(basename $(node plain))/queue/write_cache")?;
    guest.run(&(guide_line("sudo apt install")? + " < /dev/null"))?;
    // The kernel numbers the controllers as their probes end.
    guest.run(&guide_line("sudo weft setup")?.replace("/dev/nvme1n1", "$(node protected)"))?;
    expect(
        guest,
        "grep ^path /etc/weft/agent.toml",
        "/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_protected",
    )?;
    guest.run(OTHER_SERVER)?;
    // These configurations have the kernel's names, as those of earlier releases do.
    guest.run(r#"other 2 --settings "{\"drive\": [{\"path\": \"$(node second)\"}]}""#)?;
    guest.run("mkdir /var/lib/weft3 && truncate -s 512M /var/lib/weft3/drive")?;
    guest.run(r#"other 3 --drive /var/lib/weft3/drive --settings "{\"engine\": {\"read_cache\": \"$(node cache)\"}}""#)?;

    let doctor = guide_line("sudo weft doctor")?;
    guest.run(
        "ip link set v2 mtu 1500 && ip -n s2 link set eth0 mtu 9000 && ip -n s3 link set eth0 mtu 9000",
    )?;
    guest.run("ip link set v3 mtu 9000 && for n in 2 3; do ip -n s$n link set eth0 gso_max_segs 1; done")?;
    expect(
        guest,
        &format!("pasting '{doctor} --no-bandwidth'; test $? = 2"),
        "gets small frames, and no large ones",
    )?;
    guest.run("for n in 2 3; do ip -n s$n link set eth0 mtu 1500; ip link set v$n mtu 1500; done")?;
    expect(
        guest,
        &format!("{doctor} --all; test $? = 1"),
        "put /dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_second",
    )?;

    guest.run(&guide_line("sudo weft init")?)?;
    guest.run("for drive in plain cached native4k short; do weft drive add --agent 10.0.0.1:7420 --path $(node $drive) || exit; done")?;
    guest.run("wait_for all_online && ! grep '\"/dev/nvme' /var/lib/weft/drives.json")?;
    guest.run(&guide_line("sudo weft volume create")?.replace("100GiB", "256MiB"))?;
    guest.run(&(guide_line("sudo weft volume mount")? + " --persistent"))?;
    guest
        .run("weft host list | grep -E ':id-.* (from|secret)' && test $(stat -c %a /etc/default/weft) = 600")
        .map(drop)
}

/// Each kind of drive takes the shards of verified writes, from its own agent and from another.
fn use_all_drives(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run(
        "job first && weft volume move data --to server2 && job second && weft volume move data --to server1",
    )?;
    // The first server holds one shard of each stripe, so a drain of all other drives leaves those shards to one drive.
    guest.run(
        "name() { echo server1-$(basename $(node $1)); }; KINDS='plain cached native4k short protected'",
    )?;
    guest.run("only() { weft drive in $(name $1); for other in $KINDS; do [ $other = $1 ] || weft drive drain $(name $other) --wait || return; done; }")?;
    for kind in ["plain", "cached", "native4k", "short", "protected"] {
        guest.run(&format!(
            "only {kind} && job {kind} --size=4m && job first --verify_only && all_online && kernel_is_quiet"
        ))?;
    }
    guest
        .run("test $(cat /sys/block/$(basename $(node protected))/integrity/write_generate) = 1")
        .map(drop)
}

fn reset_and_pull(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("controller() { readlink -f /sys/block/$(basename $(node protected))/device; }; weft drive in $(name plain)")?;
    guest.run("during() { job $1 --loops=3 & load=$!; wait_for test -s /mnt/data/$1; sleep 0.3; eval \"$2\" && wait $load; }")?;
    guest.run(
        "during reset 'echo 1 > $(controller)/reset_controller' && wait_for is_whole && kernel_is_quiet",
    )?;
    guest.run("during pulled 'echo 1 > $(controller)/device/remove'")?;
    guest.run("has_failed() { weft drive list | grep ' failed'; }; wait_for has_failed")?;
    guest.run(
        "echo 1 > /sys/bus/pci/rescan && is_back() { test -b \"$(node protected)\"; }; wait_for is_back",
    )?;
    guest
        .run("weft drive add --agent 10.0.0.1:7420 --path $(node protected) && wait_for is_whole")
        .map(drop)
}

fn after_reordering(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("! grep \"$(node second)\" /etc/weft/s2.toml && ! grep \"$(node cache)\" /etc/weft/s3.toml")?;
    guest.run("wait_for is_whole && wait_for mountpoint /mnt/data && for file in first second pulled; do job $file --verify_only || exit; done")?;
    guest.run("job again && checksums | cmp - before && kernel_is_quiet")?;
    guest.run("journalctl -b -u weft2 | grep 'found by its label' && journalctl -b -u weft3 | grep 'read cache has changed its name'")?;
    guest.run("weft health; ! weft health | grep -v drive_drained | grep -E 'drive_|left_out'")?;
    expect(
        guest,
        "weft doctor --no-bandwidth; true",
        "no longer leads to its drive",
    )?;
    expect(
        guest,
        "weft drive show $(weft drive list | grep -o '^server2-[a-z0-9]*')",
        "Ctrl_second",
    )
    .map(drop)
}
