//! The systemd unit of a persistent mount or mapping, and the file with its connection.
//!
//! The unit does not call the control plane. So the unit needs no credential, which might have expired, and never attaches: it
//! cannot take a volume back from another host, or connect another volume of the same name.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use weft_common::state_file;
use weft_host::links::Link;
use weft_host::mounts;

const UNITS: &str = "/etc/systemd/system";

/// A unit, which need not exist.
pub(super) struct Unit<'a> {
    /// The command of `weft volume` that has written the unit.
    command: &'static str,
    /// What the helper's commands `start` and `stop` end with.
    helper_suffix: &'static str,
    name: &'a str,
}

/// Returns a path as one word of a unit.
pub(super) fn quoted(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str().filter(|text| !text.contains(char::is_control));
    let text =
        text.with_context(|| format!("a systemd unit cannot name {path:?}; choose a printable path"))?;
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    Ok(format!("\"{escaped}\""))
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.context("cannot run systemctl")?;
    ensure!(
        output.status.success(),
        "`systemctl {}` has failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")
    );
    Ok(())
}

/// systemctl does not sync its links, so a power cut would undo its work.
fn sync_units() -> anyhow::Result<()> {
    Ok(rustix::fs::syncfs(fs::File::open(UNITS)?)?)
}

impl<'a> Unit<'a> {
    pub(super) fn of_mount(volume: &'a str) -> Self {
        Self {
            command: "mount",
            helper_suffix: "",
            name: volume,
        }
    }

    pub(super) fn of_mapping(link: &'a Link) -> Self {
        Self {
            command: "map",
            helper_suffix: "-map",
            name: link.name(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("weft-{}-{}.service", self.command, self.name)
    }

    /// Only root can enter the directory, because its files have secrets.
    pub(super) fn directory(&self) -> PathBuf {
        format!("/etc/weft/{}s", self.command).into()
    }

    pub(super) fn file(&self) -> PathBuf {
        self.directory().join(format!("{}.json", self.name))
    }

    /// Checks, before anything is changed, that the unit can be installed.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            Path::new("/run/systemd/system").is_dir(),
            "--persistent needs systemd; without it, run `weft volume {}` at each boot",
            self.command
        );
        // systemd would take the unit for an instance of a template.
        ensure!(
            !self.name.contains('@'),
            "a persistent name cannot have `@`; choose another name with --as"
        );
        Ok(())
    }

    /// Returns the unit's text. `dependencies` are further lines of its first section.
    pub(super) fn text(&self, program: &Path, has_tls: bool, dependencies: &str) -> anyhow::Result<String> {
        let Self {
            command,
            helper_suffix,
            name,
        } = self;
        let program = quoted(program)?;
        let tlshd = if has_tls { " tlshd.service" } else { "" };
        Ok(format!(
            "\
# Written by `weft volume {command} --persistent`, and removed by `weft volume un{command}`.
[Unit]
Description=Weft volume {name}
Wants=network-online.target remote-fs-pre.target{tlshd}
After=network-online.target remote-fs-pre.target weft.service{tlshd}
Before=remote-fs.target
{dependencies}\
# The boot goes on after this time, and the unit keeps waiting for the cluster.
JobRunningTimeoutSec=180

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={program} mount-helper start{helper_suffix} -- {name}
ExecStopPost={program} mount-helper stop{helper_suffix} -- {name}

[Install]
WantedBy=multi-user.target
"
        ))
    }

    /// Stores the connection and the unit's text, and enables the unit.
    pub(super) fn install(&self, saved: &impl Serialize, text: &str) -> anyhow::Result<()> {
        let directory = self.directory();
        fs::create_dir_all("/etc/weft")
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&directory))
            .with_context(|| format!("cannot create {}", directory.display()))?;
        state_file::write(&self.file(), &serde_json::to_vec_pretty(saved)?)?;
        state_file::write(&Path::new(UNITS).join(self.name()), text.as_bytes())?;
        systemctl(&["enable", &self.name()])?;
        sync_units()
    }

    /// Starts the unit, so that a shutdown stops the unit.
    pub(super) fn start(&self) -> anyhow::Result<()> {
        systemctl(&["start", &self.name()])
    }

    /// Stops the unit, and removes the unit and the stored connection.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        let unit = Path::new(UNITS).join(self.name());
        if unit.exists() {
            systemctl(&["disable", "--now", &self.name()])?;
            mounts::remove(&unit)?;
            systemctl(&["daemon-reload"])?;
        }
        mounts::remove(&self.file())?;
        sync_units()
    }
}
