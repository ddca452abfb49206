//! The kernel's NVMe/TCP host.
//!
//! Paths are opened through `/dev/nvme-fabrics`, as `nvme connect` does. That keeps secrets off command lines.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use weft_proto::nqn::Nqn;

use crate::tools::{self, attribute, device_node, entries};
use crate::{Connector, Target};

const FABRICS: &str = "/dev/nvme-fabrics";

pub(crate) struct Kernel;

/// Loads the module if that is needed and possible.
pub(crate) fn is_available() -> bool {
    let is_loaded = || Path::new("/sys/module/nvme_tcp").exists() && Path::new(FABRICS).exists();
    is_loaded() || tools::run("modprobe", &[&"nvme-tcp"]).is_ok() && is_loaded()
}

pub(crate) fn check_ready() -> anyhow::Result<()> {
    ensure!(
        is_available(),
        "this kernel has no NVMe/TCP; load the module nvme-tcp, or attach by FUSE"
    );
    let has_multipath = attribute(Path::new("/sys/module/nvme_core/parameters"), "multipath") == "Y";
    ensure!(
        has_multipath,
        "NVMe multipath is off, so each path would be a disk of its own; boot with nvme_core.multipath=Y"
    );
    Ok(())
}

fn of_subsystem(class: &str, subnqn: &Nqn) -> Vec<PathBuf> {
    entries(class)
        .filter(|entry| attribute(entry, "subsysnqn") == subnqn.as_str())
        .collect()
}

fn controllers(subnqn: &Nqn) -> Vec<PathBuf> {
    of_subsystem("/sys/class/nvme", subnqn)
}

/// Returns the options of one path. Its timeouts are those of the lines that `weft volume attach` prints.
fn options(target: &Target, address: SocketAddr) -> anyhow::Result<String> {
    let secrets = [
        ("dhchap_secret", &target.dhchap_secret),
        ("dhchap_ctrl_secret", &target.dhchap_ctrl_secret),
    ];
    let names = [("nqn", target.subnqn.as_str()), ("hostnqn", target.host.as_str())];
    let mut options = format!(
        "transport=tcp,traddr={},trsvcid={},hostid={},keep_alive_tmo=5,reconnect_delay=2,ctrl_loss_tmo=-1",
        address.ip(),
        address.port(),
        target.hostid()
    );
    for (key, value) in names.into_iter().chain(
        secrets
            .iter()
            .filter_map(|(key, secret)| Some((*key, secret.as_deref()?))),
    ) {
        // The kernel has no way to quote, so these would begin another option.
        ensure!(
            !value.contains([',', '\n', '\0']),
            "{key} has a comma or a line break, which Linux does not take"
        );
        options += &format!(",{key}={value}");
    }
    Ok(options)
}

impl Connector for Kernel {
    fn connect(&self, target: &Target) -> anyhow::Result<()> {
        check_ready()?;
        let open = |address: SocketAddr| {
            let own = format!("traddr={},trsvcid={},", address.ip(), address.port());
            if controllers(&target.subnqn)
                .iter()
                .any(|known| (attribute(known, "address") + ",").starts_with(&own))
            {
                return Ok(());
            }
            let options = options(target, address)?;
            let opened = File::options()
                .write(true)
                .open(FABRICS)
                .and_then(|mut file| file.write_all(options.as_bytes()));
            opened.with_context(|| format!("cannot connect to {address}"))
        };
        // A node learns a moment later than the caller that the host is allowed.
        let (mut missing, mut attempts) = (target.paths().to_vec(), 0..4);
        let mut failure = anyhow::anyhow!("the volume has no path");
        while let Some(attempt) = attempts.next().filter(|_| !missing.is_empty()) {
            std::thread::sleep(std::time::Duration::from_millis(250) * attempt);
            missing.retain(|address| open(*address).map_err(|error| failure = error).is_err());
        }
        if missing.len() == target.paths().len() {
            return Err(failure.context("no path can be opened; the kernel's log says more"));
        }
        if !missing.is_empty() {
            tracing::warn!(subnqn = %target.subnqn, ?missing, "the volume is connected without some of its paths: {failure:#}");
        }
        Ok(())
    }

    fn device(&self, subnqn: &Nqn) -> Option<PathBuf> {
        let mut children = of_subsystem("/sys/class/nvme-subsystem", subnqn)
            .into_iter()
            .flat_map(entries);
        children
            .find(|child| child.join("nsid").exists() && child.join("size").exists())
            .as_deref()
            .map(device_node)
    }

    fn rescan(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        for controller in controllers(subnqn) {
            // One that is reconnecting scans when it is back.
            let _ = fs::write(controller.join("rescan_controller"), "1");
        }
        Ok(())
    }

    fn problem(&self, subnqn: &Nqn) -> Option<String> {
        let all = controllers(subnqn);
        let live = all
            .iter()
            .filter(|controller| attribute(controller, "state") == "live")
            .count();
        (live < all.len() || live == 0).then(|| format!("{live} of {} paths are connected", all.len()))
    }

    fn disconnect(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        for controller in controllers(subnqn) {
            let deleted = fs::write(controller.join("delete_controller"), "1");
            if controller.exists() {
                deleted.with_context(|| format!("cannot delete {}", controller.display()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_or_secret_can_add_an_option() {
        let mut target = Target {
            subnqn: "nqn.s".parse().unwrap(),
            host: "nqn.h".parse().unwrap(),
            addresses: Vec::new(),
            dhchap_secret: Some("DHHC-1:00:a:".into()),
            dhchap_ctrl_secret: None,
        };
        let address = "[::1]:4420".parse().unwrap();
        let text = options(&target, address).unwrap();
        assert!(
            text.starts_with("transport=tcp,traddr=::1,trsvcid=4420,hostid="),
            "{text}"
        );
        assert!(
            text.ends_with(",ctrl_loss_tmo=-1,nqn=nqn.s,hostnqn=nqn.h,dhchap_secret=DHHC-1:00:a:"),
            "{text}"
        );
        target.subnqn = "nqn.s,traddr=::2".parse().unwrap();
        assert!(options(&target, address).is_err());
    }
}
