//! The drives of this server: opened and locked once, labelled when they join the cluster, and from then on known
//! by their labels and not by their paths.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context as _, anyhow, bail};
use weft_block::Device;
use weft_block::drive::{Drive, DriveOptions, Health};
use weft_block::label::{self, AuthenticationKey, Found, Label, LabelError, Overwrite};
use weft_proto::band::DriveClass;
use weft_proto::id::{DriveId, DriveUuid, NodeId};
use weft_state::map::Cluster;

use crate::config::DriveConfig;

/// Longest name of a drive in the cluster.
const DRIVE_NAME_BYTES_MAX: usize = 64;

/// A drive of this server that is open and locked.
pub(crate) struct LocalDrive {
    pub(crate) path: PathBuf,
    /// What metrics call it.
    pub(crate) name: String,
    pub(crate) class: DriveClass,
    pub(crate) drive: Drive,
    /// Or why there is none.
    pub(crate) label: RefCell<Result<Found, LabelError>>,
}

/// All of them, in service or not.
pub(crate) type OpenDrives = Rc<RefCell<Vec<Rc<LocalDrive>>>>;

impl LocalDrive {
    /// Opens and locks the drive and reads its label. Writes nothing. `name` is for metrics.
    ///
    /// # Errors
    /// Names the drive and what stands in the way.
    pub(crate) async fn open(config: &DriveConfig, name: String) -> anyhow::Result<Rc<Self>> {
        let options = DriveOptions {
            name: Some(name.clone()),
            ..DriveOptions::default()
        };
        let drive = Drive::open(&config.path, options).await?;
        let label = label::read(&drive.device()).await;
        if let Err(error @ LabelError::Io(_)) = label {
            return Err(error).with_context(|| format!("drive {}", config.path.display()));
        }
        Ok(Rc::new(Self {
            path: config.path.clone(),
            name,
            class: config.class,
            drive,
            label: RefCell::new(label),
        }))
    }

    /// The drive below all checks.
    pub(crate) fn device(&self) -> Device {
        self.drive.device()
    }

    /// Whether it has failed for good, or was pulled: another one may stand in its place.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(*self.drive.health().borrow(), Health::Gone(_))
    }

    /// Refuses a drive whose label another one has that was opened before. Each would check commands against reservations
    /// of its own, and a lease could rest on one whose fence nobody else sees.
    ///
    /// # Errors
    /// Names the other one.
    pub(crate) fn expect_no_twin(self: &Rc<Self>, open: &OpenDrives) -> anyhow::Result<()> {
        let open = open.borrow();
        let before = open.iter().take_while(|other| !Rc::ptr_eq(other, self));
        let mut twins = before.filter(|other| other.uuid() == self.uuid() && !other.is_gone());
        match twins.next().filter(|_| self.uuid().is_some()) {
            None => Ok(()),
            Some(twin) => bail!(
                "drive {} has the label of {}: it is a second path to that drive, or a copy of it",
                self.path.display(),
                twin.path.display()
            ),
        }
    }

    /// Size in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.device().info().bytes()
    }

    /// Refuses a drive that `cluster` cannot take, before anything is written.
    ///
    /// # Errors
    /// Another cluster's label or somebody's data without `force`, or a drive that is too small.
    pub(crate) async fn check(&self, cluster: &Cluster, force: bool) -> anyhow::Result<()> {
        let context = || format!("drive {}", self.path.display());
        if !force {
            let known = self.label.borrow().clone();
            let free = match known {
                Ok(found) => found.label.expect_cluster(cluster.id),
                Err(LabelError::Absent) => label::expect_empty(&self.device()).await,
                Err(error) => Err(error),
            };
            free.map_err(|error| anyhow!("{}: {error}; use --force to overwrite it", context()))?;
        }
        self.fresh_label(cluster).with_context(context).map(|_| ())
    }

    /// Gives the drive a label of `cluster`, or keeps the one it has. Returns its identity.
    ///
    /// # Errors
    /// As [`LocalDrive::check`], or the drive refuses the write.
    pub(crate) async fn label(&self, cluster: &Cluster, force: bool) -> anyhow::Result<Label> {
        let known = self.label.borrow().clone().ok();
        let found = labelled(&self.device(), known, cluster, self.class, force)
            .await
            .with_context(|| format!("drive {}", self.path.display()))?;
        let label = found.label.clone();
        *self.label.borrow_mut() = Ok(found);
        Ok(label)
    }

    /// Writes the number that metadata gave into the label, where it is not there yet.
    ///
    /// # Errors
    /// The drive refuses the write.
    pub(crate) async fn record_id(&self, drive: DriveId, node: NodeId) -> anyhow::Result<()> {
        let mut found = self
            .label
            .borrow()
            .clone()
            .with_context(|| format!("drive {}", self.path.display()))?;
        if found.label.drive == Some(drive) && found.label.node == Some(node) && found.worse.is_none() {
            return Ok(());
        }
        let label = Label {
            drive: Some(drive),
            node: Some(node),
            ..found.label.clone()
        };
        label::update(&self.device(), &mut found, label)
            .await
            .with_context(|| format!("drive {}", self.path.display()))?;
        *self.label.borrow_mut() = Ok(found);
        Ok(())
    }

    /// The identity on its label.
    pub(crate) fn uuid(&self) -> Option<DriveUuid> {
        self.expect_label().ok()
    }

    /// The identity on its label, for a drive that must have one.
    ///
    /// # Errors
    /// It has none, or one that cannot be read: says what to do.
    pub(crate) fn expect_label(&self) -> anyhow::Result<DriveUuid> {
        match &*self.label.borrow() {
            Ok(found) => Ok(found.label.drive_uuid),
            Err(LabelError::Absent) => bail!("it has no label; add it with `weft drive add --path`"),
            Err(error) => bail!("{error}; `weft drive add --path … --force` overwrites it"),
        }
    }

    /// The number that the cluster gave it last.
    pub(crate) fn former_id(&self) -> Option<DriveId> {
        self.label.borrow().as_ref().ok()?.label.drive
    }

    fn fresh_label(&self, cluster: &Cluster) -> Result<Label, LabelError> {
        new_label(cluster, self.class, self.bytes())
    }
}

/// The label of a drive: the one that it has, where that is the cluster's, and otherwise a new one.
///
/// # Errors
/// Without `force`, a drive that holds something. And what the drive refuses.
pub(super) async fn labelled(
    device: &Device,
    known: Option<Found>,
    cluster: &Cluster,
    class: DriveClass,
    force: bool,
) -> anyhow::Result<Found> {
    if let Some(found) = known.filter(|found| found.label.cluster == cluster.id) {
        return Ok(found);
    }
    let overwrite = if force {
        Overwrite::Forced
    } else {
        Overwrite::Refused
    };
    let fresh = new_label(cluster, class, device.info().bytes())?;
    Ok(label::format(device, &fresh, overwrite).await?)
}

fn new_label(cluster: &Cluster, class: DriveClass, bytes: u64) -> Result<Label, LabelError> {
    Label::new(
        cluster.id,
        AuthenticationKey(cluster.authentication_key),
        DriveUuid(rand::random()),
        class,
        bytes,
    )
}

/// The drive's name in metrics: its short name, unless one of the `others` has the same. Two drives of one name would
/// share a series, and the one that is there would hide that the other is not.
pub(crate) fn metric_name<'a>(path: &Path, mut others: impl Iterator<Item = &'a Path>) -> String {
    let short = short_name(path);
    if others.any(|other| other != path && short_name(other) == short) {
        path.display().to_string()
    } else {
        short
    }
}

/// The last part of a drive's path, and of a file's what comes before the extension. The names of devices
/// have none: in `nvme-eui.0025385b71b0a6d2` it would be all that tells one from the other.
pub(crate) fn short_name(path: &Path) -> String {
    let last = if path.starts_with("/dev") {
        path.file_name()
    } else {
        path.file_stem()
    };
    last.map_or_else(
        || path.display().to_string(),
        |name| name.to_string_lossy().into_owned(),
    )
}

/// Its name in the cluster: the node's and its own, of what the cluster allows in names, and short enough for two
/// digits more.
pub(crate) fn cluster_name(node: &str, drive: &str) -> String {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let drive: Vec<char> = drive.chars().map(|c| if allowed(c) { c } else { '-' }).collect();
    // What tells it from others is at its end.
    let most = DRIVE_NAME_BYTES_MAX.saturating_sub(node.len() + "-".len() + "-99".len());
    let end: String = drive[drive.len().saturating_sub(most)..].iter().collect();
    format!("{node}-{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drives_by_their_stable_paths_have_names_that_differ_and_are_allowed() {
        let name = |path: &str| cluster_name("n1", &short_name(Path::new(path)));
        assert_eq!(name("/var/lib/weft/drive1.img"), "n1-drive1");
        assert_eq!(name("/dev/nvme0n1"), "n1-nvme0n1");
        assert_eq!(
            name("/dev/disk/by-path/pci-0000:3b:00.0-nvme-1"),
            "n1-pci-0000-3b-00.0-nvme-1"
        );
        assert_eq!(
            name("/dev/disk/by-id/nvme-eui.0025385b71b0a6d2"),
            "n1-nvme-eui.0025385b71b0a6d2"
        );
        let long = format!("/dev/disk/by-id/nvme-{}S676NX0R123456", "x".repeat(60));
        assert!(name(&long).ends_with("S676NX0R123456"));
        assert_eq!(name(&long).len() + "-99".len(), DRIVE_NAME_BYTES_MAX);
    }

    #[test]
    fn drives_of_one_name_have_metrics_of_their_own() {
        let paths = ["/srv/a/weft.img", "/srv/b/weft.img", "/srv/b/more.img"].map(Path::new);
        let names = paths.map(|path| metric_name(path, paths.into_iter()));
        assert_eq!(names, ["/srv/a/weft.img", "/srv/b/weft.img", "more"]);
    }
}
