//! Follows the manual's steps for libvirt on Debian 12, whose AppArmor confines each domain.
//!
//! Debian's AppArmor checks no connection to a socket, so the adapter refuses another domain. Ubuntu's asks the same rules as for
//! opening the socket, which the test does too.

use std::path::Path;

use anyhow::Context as _;
use weft_chaos::guest::Shell;

use super::{debian, expect};

const GUIDE: &str = include_str!("../../../../docs/operating/guests.md");

const PACKAGES: [&str; 7] = [
    "apparmor",
    "dbus",
    "libpam-systemd",
    "libvirt-clients",
    "libvirt-daemon-driver-qemu",
    "libvirt-daemon-system",
    "qemu-system-x86",
];

const FUNCTIONS: [&str; 2] = [
    "define() { echo \"<domain type='qemu'><name>$1</name><uuid>6b1f2c3d-0000-4000-8000-00000000000${1#vm}</uuid>\
     <memory unit='MiB'>32</memory><os><type machine='q35'>hvm</type></os>$2</domain>\" > domain.xml && virsh define domain.xml; }",
    // Opening a socket fails with ENXIO once the profile has allowed it.
    "open_as() { setpriv --reuid libvirt-qemu aa-exec -p libvirt-$(virsh domuuid $1) -- dash -c \": <> $socket\" 2>&1; true; }",
];

/// Returns the text of the guide that begins with `start`, up to the end of its line or its code span.
fn from_guide(start: &str) -> anyhow::Result<&'static str> {
    let rest = GUIDE.find(start).map(|at| &GUIDE[at..]);
    let text = rest.and_then(|rest| rest.split(['`', '\n']).next());
    text.with_context(|| format!("the guide has no `{start}`"))
}

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let image = debian::make_image(program, directory.path(), &PACKAGES)?;
    debian::boot(&image, &[], |guest| {
        FUNCTIONS.iter().try_for_each(|line| guest.run(line).map(drop))?;
        install(guest)?;
        start_domains(guest)
    })
}

fn install(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("aa-enabled && apt install ./weft_*.deb < /dev/null")?;
    guest.run("mkdir -p /var/lib/weft && truncate -s 1G /var/lib/weft/drive")?;
    guest.run("weft setup --address 127.0.0.1 --drive /var/lib/weft/drive && weft init --name prod")?;
    guest.run("wait_for weft volume create vm1 --size 16MiB --ec 1+0 --no-redundancy --block-bytes 512")?;
    let options = from_guide("OPTIONS=")?;
    guest.run(&format!(
        "echo '{options}' >> /etc/default/weft-adapter && systemctl enable --now weft-adapter"
    ))?;
    let line = from_guide("include <")?;
    let file = from_guide("/etc/apparmor.d/local/")?;
    guest.run(&format!("echo '{line}' >> {file}")).map(drop)
}

fn start_domains(guest: &mut Shell) -> anyhow::Result<()> {
    guest.run("define vm1 && socket=/run/weft-adapter/libvirt-$(virsh domuuid vm1).vda")?;
    expect(
        guest,
        "weft vm libvirt --vhost-user /run/weft-adapter/vm1.sock 2>&1",
        "AppArmor may keep",
    )?;
    guest.run(from_guide(
        "weft volume attach vm1 --vhost-user /run/weft-adapter/libvirt-",
    )?)?;
    guest.run("disk=$(weft vm libvirt --vhost-user $socket 2> warnings) && ! grep . warnings")?;
    guest.run("define vm1 \"$disk\" && virsh start --paused vm1")?;
    guest.run("weft adapter status --json | grep '\"guest_connected\": *true'")?;
    expect(
        guest,
        "cat /proc/$(cat /run/libvirt/qemu/vm1.pid)/attr/current",
        "(enforce)",
    )?;
    expect(guest, "open_as vm1", "No such device or address")?;
    guest.run("define vm2 && virsh start --paused vm2")?;
    expect(guest, "open_as vm2", "Permission denied")?;
    guest.run("virsh destroy vm1 && virsh destroy vm2")?;
    // libvirt waits for ever for a disk that refuses its QEMU.
    guest.run("define vm2 \"$disk\" && { virsh start --paused vm2 > /dev/null 2>&1 & }")?;
    guest.run(
        "refused() { journalctl -u weft-adapter | grep -m1 'belongs to libvirt-.*002'; }; wait_for refused",
    )?;
    guest.run("weft adapter status --json | grep '\"guest_connected\": *false'")?;
    guest.run("kill -9 $(cat /run/libvirt/qemu/vm2.pid)").map(drop)
}
