//! A loop device over a FUSE file, for kernels without NVMe/TCP.
//!
//! A process of its own serves each file, so that the device outlives the process that has connected it.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use weft_auth::TlsPsk;
use weft_proto::nqn::Nqn;

use crate::{Connector, Target, export, file_name, loop_device, mounts};

pub(crate) struct Fuse {
    pub(crate) directory: PathBuf,
    pub(crate) exporter: Vec<OsString>,
}

pub(crate) fn check_ready() -> anyhow::Result<()> {
    for (device, module) in [("/dev/fuse", "fuse"), ("/dev/loop-control", "loop")] {
        ensure!(
            Path::new(device).exists(),
            "{device} is missing; load the module {module}"
        );
    }
    Ok(())
}

fn disk_name(subnqn: &Nqn) -> String {
    format!("{}.disk", file_name(subnqn.as_str()))
}

/// Returns the subsystem's devices, whichever directory has their files.
pub(crate) fn all_devices(subnqn: &Nqn) -> Vec<PathBuf> {
    let name = disk_name(subnqn);
    loop_device::over_any(|file| file.ends_with(&name))
}

impl Fuse {
    fn file(&self, subnqn: &Nqn) -> PathBuf {
        self.directory.join(disk_name(subnqn))
    }

    fn start_exporter(&self, target: &Target) -> anyhow::Result<()> {
        let file = self.file(&target.subnqn);
        let log = File::create(&file).and_then(|_| File::create(file.with_extension("log")));
        let mut command = Command::new(&self.exporter[0]);
        command
            .args(&self.exporter[1..])
            .arg(&file)
            .current_dir("/")
            .process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .stderr(log.context("cannot create the FUSE file")?)
            .spawn()
            .context("cannot start the exporter")?;
        // If it has ended at once, its reply says why.
        let _ = serde_json::to_writer(child.stdin.take().expect("a pipe"), target);
        let (mut output, mut reply) = (child.stdout.take().expect("a pipe"), String::new());
        std::thread::spawn(move || child.wait());
        output
            .read_to_string(&mut reply)
            .context("cannot read the exporter's reply")?;
        ensure!(reply == export::READY, "cannot connect by FUSE: {reply}");
        Ok(())
    }
}

impl Connector for Fuse {
    fn connect(&self, target: &Target, tls_key: Option<&TlsPsk>) -> anyhow::Result<()> {
        ensure!(
            tls_key.is_none(),
            "host {} has a TLS key, which FUSE cannot use; load the module nvme-tcp, or remove the key",
            target.host.public()
        );
        ensure!(
            target.transport.is_tcp(),
            "FUSE cannot use RDMA; attach by the kernel, or use TCP"
        );
        let file = self.file(&target.subnqn);
        if !mounts::is_mount_point(&file)? || self.problem(&target.subnqn, &[]).is_some() {
            if let Some(device) = self.device(&target.subnqn) {
                ensure!(
                    !mounts::is_claimed(&device),
                    "the exporter of {} has ended; unmount the volume first",
                    device.display()
                );
            }
            self.disconnect(&target.subnqn)?;
            self.start_exporter(target)?;
        } else {
            export::secrets::send(&file, target)?;
        }
        if self.device(&target.subnqn).is_none() {
            loop_device::create(&file, file.metadata()?.blksize(), target.is_read_only)?;
        }
        Ok(())
    }

    fn device(&self, subnqn: &Nqn) -> Option<PathBuf> {
        loop_device::over(&self.file(subnqn)).pop()
    }

    fn rescan(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        // The kernel learns the file's new size from this.
        self.file(subnqn).metadata()?;
        loop_device::resize_all(&self.file(subnqn))
    }

    fn problem(&self, subnqn: &Nqn, _: &[SocketAddr]) -> Option<String> {
        let error = self.file(subnqn).metadata().err()?;
        Some(format!(
            "the process that served the volume has ended ({error}); unmount the volume, and mount it again"
        ))
    }

    fn abort(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        // The kernel aborts the FUSE connection, although the loop device keeps the file from being unmounted.
        match rustix::mount::unmount(self.file(subnqn), UnmountFlags::FORCE) {
            Ok(()) | Err(Errno::BUSY) => Ok(()),
            Err(error) => Err(error).context("cannot abort the FUSE connection"),
        }
    }

    fn disconnect(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        let file = self.file(subnqn);
        loop_device::remove_all(&file)?;
        // The exporter ends when its file is unmounted.
        crate::wait_for("the FUSE file to be closed", || Ok(mounts::unmount(&file).ok()))?;
        mounts::remove(&file)?;
        mounts::remove(&file.with_extension("log"))
    }
}
