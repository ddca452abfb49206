//! `weft volume unmount`.

use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::Args;
use serde_json::json;
use weft_host::{Host, mounts};
use weft_proto::nqn::Nqn;
use weft_state::model::Operation;

use super::{
    ConnectionArgs, Unit, check_not_mapped, is_mounted_at, mounted_elsewhere, persistent, plain_nqn, resolved,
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

impl Session {
    pub(crate) async fn unmount(&self, args: UnmountArgs) -> Result<()> {
        let UnmountArgs {
            name,
            directory,
            force,
            connection,
        } = &args;
        let (host, _lock) = connection.locked_host()?;
        let local = &self.local_name(&host, name, directory).await?;
        check_not_mapped(local)?;
        let saved = persistent::load(local)?;
        let own = plain_nqn(saved.as_ref().map(|saved| &saved.target))?;
        let connected = host
            .subnqn(local)
            .or_else(|| Some(saved.as_ref()?.target.subnqn.clone()));
        let was_mounted = is_mounted_at(&host, local, directory);
        if was_mounted && *force {
            host.abort(local)?;
        } else if was_mounted && !mounts::is_read_only(directory).unwrap_or(true) {
            self.check_access(connected.as_ref(), &own).await?;
        }
        if was_mounted {
            mounts::unmount(directory)?;
        }
        match &saved {
            Some(saved) if saved.directory == resolved(directory)? => {
                Unit::of_mount(local).remove()?;
                // The directory may be gone, or its file system may lack the attribute.
                let _ = mounts::seal(directory, false);
            }
            // Only a second mount has gone, and the persistent one keeps the volume.
            Some(_) if was_mounted => {
                self.output.one(&json!({ "volume": name }), |_| {
                    format!("volume {name} is unmounted from {}\n", directory.display())
                });
                return Ok(());
            }
            Some(saved) => return Err(mounted_elsewhere(local, saved).into()),
            None => {}
        }
        host.disconnect(local)?;
        self.detach_unmounted(&host, local, name, connected, &own).await?;
        self.output.one(&json!({ "volume": name }), |_| {
            format!("volume {name} is not mounted here any more\n")
        });
        Ok(())
    }

    /// Revokes the access of this machine, `own`, to the subsystem that was `connected`, or else to the volume `name`.
    async fn detach_unmounted(
        &self,
        host: &Host,
        local: &str,
        name: &str,
        connected: Option<Nqn>,
        own: &Nqn,
    ) -> Result<()> {
        // By its NQN, since another volume may have the name by now.
        let map = self.client.map().await?;
        let volume = map
            .existing_volumes()
            .find(|volume| Some(&volume.subnqn) == connected.as_ref());
        let subnqn = match volume {
            Some(volume) => volume.subnqn.clone(),
            // It was deleted.
            None if connected.is_some() => return Ok(()),
            None => self.client.volume(name).await?.info.subnqn,
        };
        // A file system that has lost its access cannot write what it has cached.
        let _volume_lock = weft_host::lock_subsystem(&subnqn)?;
        host.check_no_other_user(local, &subnqn)?;
        self.detach_own(&subnqn, own, None).await?;
        // An earlier attempt may have ended before the volume's owner confirmed its detach.
        Ok(self
            .client
            .wait_for_withdrawals(&map, |volume| volume.subnqn == subnqn)
            .await?)
    }

    /// Refuses if the cluster says that this machine has lost its access. The unmount would wait for ever to write.
    async fn check_access(&self, subnqn: Option<&Nqn>, host: &Nqn) -> anyhow::Result<()> {
        let Ok(map) = self.client.map().await else {
            return Ok(());
        };
        let volume = map
            .existing_volumes()
            .find(|volume| Some(&volume.subnqn) == subnqn);
        let remedy = match volume {
            Some(volume) if volume.all_hosts().any(|allowed| allowed.plain() == *host) => return Ok(()),
            Some(volume) if volume.allows(Operation::Untrash) => {
                "restore it from the trash and mount it again, or "
            }
            Some(_) => "mount it again, or ",
            None => "",
        };
        bail!(
            "the volume was deleted or detached, so its file system cannot write what it has cached; {remedy}unmount \
             it with --force"
        )
    }

    /// Returns the name under which this machine has connected the volume, which may have been renamed since. It asks the
    /// cluster only if `name` is not mounted at `directory`.
    async fn local_name(&self, host: &Host, name: &str, directory: &Path) -> Result<String> {
        let place = resolved(directory)?;
        let is_saved = persistent::load(name)?.is_some_and(|saved| saved.directory == place);
        if is_saved || is_mounted_at(host, name, directory) {
            return Ok(name.to_owned());
        }
        let map = self.client.map().await.ok();
        let volume = map.as_ref().and_then(|map| map.volume_named(name));
        let local = volume.and_then(|volume| host.name_of(&volume.subnqn));
        Ok(local.unwrap_or_else(|| name.to_owned()))
    }
}
