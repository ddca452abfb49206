//! `weft volume unmount`.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use serde_json::json;
use weft_host::{Host, mounts};
use weft_proto::nqn::Nqn;
use weft_state::Scope;

use super::identity::name_in_use;
use super::{
    ConnectionArgs, Unit, check_not_mapped, is_allowed, is_mounted_at, lost_writes, mounted_elsewhere,
    persistent, plain_nqn, resolved,
};
use crate::{Result, Session};

/// `weft volume unmount`
#[derive(Debug, Args)]
pub(crate) struct UnmountArgs {
    /// Volume name.
    pub(crate) name: String,
    /// The mount point.
    pub(crate) directory: PathBuf,
    /// Fail the volume's I/O first, for a volume that was deleted or cannot be reached. What was not synced is lost.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// What this machine has of a volume before the unmount.
struct Mount<'a> {
    /// The volume's name in this machine's records.
    local: &'a str,
    subnqn: Option<Nqn>,
    /// This machine's host NQN without a key, and the one with which the volume is connected.
    plain: Nqn,
    in_use: Option<Nqn>,
    /// Whether the volume is mounted at the given directory.
    is_mounted: bool,
    saved: Option<persistent::Saved>,
}

impl Session {
    pub(crate) async fn unmount(&self, args: UnmountArgs) -> Result<()> {
        let UnmountArgs {
            name,
            directory,
            force,
            connection,
        } = &args;
        let (host, _lock) = connection.locked_host()?;
        if weft_host::view::is_at(directory) {
            mounts::unmount(directory)?;
            let text = format!("volume {name} is unmounted from {}\n", directory.display());
            self.output.one(&json!({ "volume": name }), |_| text.clone());
            return Ok(());
        }
        let local = &self.local_name(&host, name, directory).await?;
        check_not_mapped(local)?;
        let saved = persistent::load(local)?;
        let plain = plain_nqn(saved.as_ref().map(|saved| &saved.target))?;
        let mount = Mount {
            local,
            subnqn: host
                .subnqn(local)
                .or_else(|| Some(saved.as_ref()?.target.subnqn.clone())),
            in_use: name_in_use(&host, local, &plain),
            is_mounted: is_mounted_at(&host, local, directory),
            plain,
            saved,
        };
        let mut write_error = None;
        if mount.is_mounted && *force {
            host.abort(local)?;
        } else if mount.is_mounted {
            if !mounts::is_read_only(directory).unwrap_or(true) {
                self.check_access(&mount).await?;
            }
            write_error = mounts::sync(directory).err();
        }
        if let Some(subnqn) = mount.subnqn.as_ref().filter(|_| write_error.is_some()) {
            self.record_lost_writes(&host, connection, subnqn).await?;
        }
        let removed = self.remove_mount(&host, &mount, name, directory).await;
        if let Some(error) = write_error {
            return Err(lost_writes::report(directory.display(), &error).into());
        }
        let text = if removed? {
            format!("volume {name} is not mounted here any more\n")
        } else {
            format!("volume {name} is unmounted from {}\n", directory.display())
        };
        self.output.one(&json!({ "volume": name }), |_| text.clone());
        Ok(())
    }

    /// Unmounts `directory`, and detaches this machine. Returns `false` if a persistent mount elsewhere keeps the volume.
    async fn remove_mount(
        &self,
        host: &Host,
        mount: &Mount<'_>,
        name: &str,
        directory: &Path,
    ) -> Result<bool> {
        if mount.is_mounted {
            let _paused = weft_host::trim::pause(host, mount.local);
            mounts::unmount(directory)?;
        }
        match &mount.saved {
            Some(saved) if saved.directory == resolved(directory)? => {
                Unit::of_mount(mount.local).remove()?;
                // The directory may be gone, or its file system may lack the attribute.
                let _ = mounts::seal(directory, false);
            }
            Some(_) if mount.is_mounted => return Ok(false),
            Some(saved) => return Err(mounted_elsewhere(mount.local, saved).into()),
            None => {}
        }
        host.disconnect(mount.local)?;
        self.detach_unmounted(host, mount, name).await?;
        Ok(true)
    }

    /// Revokes this machine's access to the subsystem of `mount`, or else to the volume `name`.
    async fn detach_unmounted(&self, host: &Host, mount: &Mount<'_>, name: &str) -> Result<()> {
        // By its NQN, since another volume may have the name by now.
        let scope = mount
            .subnqn
            .as_ref()
            .map_or_else(|| Scope::named(name), Scope::of_subsystem);
        let map = self.client.map_of(&scope).await?;
        let volume = map
            .existing_volumes()
            .find(|volume| Some(&volume.subnqn) == mount.subnqn.as_ref());
        let subnqn = match volume {
            Some(volume) => volume.subnqn.clone(),
            // It was deleted.
            None if mount.subnqn.is_some() => return Ok(()),
            None => self.client.volume(name).await?.info.subnqn,
        };
        // A file system that has lost its access cannot write what it has cached.
        let _volume_lock = weft_host::lock_subsystem(&subnqn)?;
        host.check_no_other_user(mount.local, &subnqn)?;
        self.give_up_access(&subnqn, &mount.plain, mount.in_use.as_ref())
            .await?;
        // An earlier attempt may have ended before the volume's owner confirmed its detach.
        Ok(self
            .client
            .wait_for_withdrawals(&map, |volume| volume.subnqn == subnqn)
            .await?)
    }

    /// Refuses if the cluster says that this machine has lost its access. The unmount would wait for ever to write.
    async fn check_access(&self, mount: &Mount<'_>) -> anyhow::Result<()> {
        let Some((subnqn, own)) = mount.subnqn.as_ref().zip(mount.in_use.as_ref()) else {
            return Ok(());
        };
        let Ok(map) = self.client.map_of(&Scope::of_subsystem(subnqn)).await else {
            return Ok(());
        };
        ensure!(
            is_allowed(&map, subnqn, own),
            "the volume was deleted or detached, so its file system cannot write what it has cached; unmount it with --force"
        );
        Ok(())
    }

    /// Returns the name under which this machine has connected the volume, which may have been renamed since. It asks the
    /// cluster only if `name` is not mounted at `directory`.
    async fn local_name(&self, host: &Host, name: &str, directory: &Path) -> Result<String> {
        let place = resolved(directory)?;
        let is_saved = persistent::load(name)?.is_some_and(|saved| saved.directory == place);
        if is_saved || is_mounted_at(host, name, directory) {
            return Ok(name.to_owned());
        }
        let map = self.client.map_with(name).await.ok();
        let volume = map.as_ref().and_then(|map| map.volume_named(name));
        let local = volume.and_then(|volume| host.name_of(&volume.subnqn));
        Ok(local.unwrap_or_else(|| name.to_owned()))
    }
}
