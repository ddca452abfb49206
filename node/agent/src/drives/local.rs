//! Local drives. Each drive is opened and locked once, and labelled when it is added to the cluster. From then on the
//! label identifies the drive, not the path.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context as _, anyhow, bail, ensure};
use weft_block::Device;
use weft_block::drive::{Drive, DriveOptions, Health, names};
use weft_block::label::{
    self, AuthenticationKey, ForeignData, Found, Label, LabelError, Overwrite, write_mark,
};
use weft_common::config::DriveConfig;
use weft_message::message;
use weft_proto::band::DriveClass;
use weft_proto::id::{ClusterId, DriveId, DriveUuid, NodeId};
use weft_state::map::Cluster;

use super::media::GivenMedia;

/// Maximum length of a drive name in the cluster.
const DRIVE_NAME_BYTES_MAX: usize = 64;

/// A drive of this server that is open and locked.
pub(crate) struct LocalDrive {
    /// The path of the drive's [entry](super::opening). [`Drive::path`] is where the device was opened.
    pub(crate) path: PathBuf,
    pub(super) entry: DriveConfig,
    /// The name by which an operator finds the device: a stable name, if there is one.
    pub(super) device_name: String,
    /// The drive's name in metrics.
    pub(crate) name: String,
    pub(super) given: GivenMedia,
    /// Why the cluster has refused to record the drive's class and indirection unit.
    pub(super) refused_media: RefCell<Option<String>>,
    /// Whether freed space is deallocated on the drive.
    pub(super) deallocates: bool,
    pub(crate) drive: Drive,
    /// The drive's label, or the reason why it has none.
    pub(crate) label: RefCell<Result<Found, LabelError>>,
    /// Held while the label is being changed.
    label_lock: tokio::sync::Mutex<()>,
    /// Data that another program has written beside the label.
    foreign: Cell<Option<ForeignData>>,
    /// The drive's write mark at the time when the drive was opened.
    write_mark: u64,
    /// Set while the drive is in service.
    pub(super) hang_watch: RefCell<Option<weft_incarnation::write_marks::HangWatch>>,
    /// Whether the drive is in service, or is being put into service.
    pub(super) is_chosen: Cell<bool>,
    /// Whether the drive is a LUN that this server has reserved, or has found not to support reservations.
    pub(super) is_reserved: Cell<bool>,
    /// Whether the drive is a LUN without reservations, which another server can label too.
    pub(super) is_unreservable: Cell<bool>,
    /// Whether a search chose the device, and not the operator.
    pub(super) was_searched: Cell<bool>,
    /// Whether a newer device with the same label may still appear, because the server has just started.
    pub(super) may_be_superseded: Cell<bool>,
    /// What may help if the drive does not go into service. It outlives the drive.
    pub(super) retry: Rc<Cell<Retry>>,
}

/// What may help a drive that has not gone into service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Never,
    /// Another attempt with the same device.
    Later,
    /// Another device with the drive's label.
    Elsewhere,
}

/// All open local drives, in service or not.
pub(crate) type OpenDrives = Rc<RefCell<Vec<Rc<LocalDrive>>>>;

impl LocalDrive {
    /// Opens and locks the drive and reads its label. Writes nothing. `name` is for metrics.
    ///
    /// # Errors
    /// The drive cannot be opened, locked or read. The error names the drive.
    pub(crate) async fn open(config: &DriveConfig, name: String) -> anyhow::Result<Rc<Self>> {
        Self::open_at(&config.path, config, name, None).await
    }

    /// As [`Self::open`], for an entry whose device is at `device`. If `directories` are given, a drive that is a file must lie
    /// under one of the directories.
    pub(crate) async fn open_at(
        device: &Path,
        config: &DriveConfig,
        name: String,
        directories: Option<&[PathBuf]>,
    ) -> anyhow::Result<Rc<Self>> {
        let options = DriveOptions {
            name: Some(name.clone()),
            ..DriveOptions::default()
        };
        let drive = Drive::open_within(device, options, directories).await?;
        let context = || format!("drive {}", device.display());
        let given = GivenMedia::of(config)
            .with_zones(drive.zones().is_some())
            .with_context(context)?;
        let label = label::read(&drive.device()).await;
        let (foreign, write_mark) = match &label {
            Ok(found) => (
                foreign_data(&drive.device(), found).await.with_context(context)?,
                write_mark::read(&drive.device()).await.with_context(context)?,
            ),
            Err(error @ LabelError::Io(_)) => return Err(error.clone()).with_context(context),
            Err(_) => (None, 0),
        };
        Ok(Rc::new(Self {
            path: config.path.clone(),
            entry: config.clone(),
            device_name: names::stable(device).display().to_string(),
            name,
            given,
            refused_media: RefCell::default(),
            deallocates: config
                .deallocate
                .unwrap_or(drive.stated().discards || drive.zones().is_some()),
            drive,
            label: RefCell::new(label),
            label_lock: tokio::sync::Mutex::default(),
            foreign: Cell::new(foreign),
            write_mark,
            hang_watch: RefCell::default(),
            is_chosen: Cell::new(false),
            is_reserved: Cell::new(false),
            is_unreservable: Cell::new(false),
            was_searched: Cell::new(false),
            may_be_superseded: Cell::new(false),
            retry: Rc::new(Cell::new(Retry::Never)),
        }))
    }

    /// The raw block device, without reservation checks.
    pub(crate) fn device(&self) -> Device {
        self.drive.device()
    }

    /// Whether the drive has failed permanently or was pulled. A replacement may then use its path.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(*self.drive.health().borrow(), Health::Gone(_))
    }

    /// Rejects a drive if another drive with the same label is in service, has a newer write mark, or was opened earlier.
    /// Each copy would check commands against its own reservations, so a lease could rely on a copy that never sees the
    /// fence.
    ///
    /// # Errors
    /// The label is a duplicate. The error names both paths.
    pub(crate) fn expect_unique_label(self: &Rc<Self>, open: &OpenDrives) -> anyhow::Result<()> {
        let open = open.borrow();
        let same = open
            .iter()
            .filter(|other| other.uuid() == self.uuid() && !other.is_gone());
        // On a tie, `min_by_key` returns the first drive, which was opened earliest.
        let preferred = same
            .chain([self])
            .min_by_key(|drive| std::cmp::Reverse((drive.is_chosen.get(), drive.write_mark)));
        match preferred.filter(|preferred| self.uuid().is_some() && !Rc::ptr_eq(preferred, self)) {
            None => Ok(()),
            Some(duplicate) => bail!(
                "drive {} has the label of {}: it is a second path to that drive, or a copy of it; use \
                 only one of them",
                self.drive.path().display(),
                duplicate.drive.path().display()
            ),
        }
    }

    /// Refuses a new drive that lies on the same disk as one of the `open` drives.
    pub(super) fn expect_own_disk(self: &Rc<Self>, open: &OpenDrives) -> anyhow::Result<()> {
        for other in open
            .borrow()
            .iter()
            .filter(|other| !Rc::ptr_eq(other, self) && !other.is_gone())
        {
            if let Some(disk) = self.drive.disk_shared_with(&other.drive) {
                bail!(
                    "drive {} lies on the disk {disk}, as drive {} does, so they would fail together; use each disk for \
                     one drive only",
                    self.path.display(),
                    other.path.display()
                );
            }
        }
        Ok(())
    }

    /// Refuses a labelled drive to which another program has written.
    pub(super) fn expect_no_foreign_data(&self) -> Result<(), LabelError> {
        self.foreign
            .get()
            .map_or(Ok(()), |data| Err(LabelError::Overwritten(data)))
    }

    /// Whether the device is readable and has neither a label nor other data at its ends.
    pub(crate) async fn is_blank(&self) -> bool {
        let has_no_label = matches!(*self.label.borrow(), Err(LabelError::Absent));
        has_no_label && label::expect_empty(&self.device()).await.is_ok()
    }

    pub(super) fn has_label_of(&self, cluster: ClusterId) -> bool {
        self.label
            .borrow()
            .as_ref()
            .is_ok_and(|found| found.label.cluster == cluster)
    }

    /// Runs `work` while the label cannot change.
    pub(crate) async fn with_label_locked<T>(&self, work: impl Future<Output = T>) -> T {
        let _guard = self.label_lock.lock().await;
        work.await
    }

    /// Size in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.device().info().bytes()
    }

    /// Checks that `cluster` can use the drive. Writes nothing.
    ///
    /// # Errors
    /// The drive is too small or has another user, or it holds another cluster's label or other data and `force` is not set.
    pub(crate) async fn check(&self, cluster: &Cluster, force: bool) -> anyhow::Result<()> {
        let context = || format!("drive {}", self.drive.path().display());
        let is_own = self.has_label_of(cluster.id) && self.expect_no_foreign_data().is_ok();
        super::in_use::expect_no_local_user(&self.drive, !is_own)
            .await
            .with_context(context)?;
        if !force {
            // Wait for a label write in flight: a half-written label would look like another program's data.
            let _guard = self.label_lock.lock().await;
            let known = self.label.borrow().clone();
            let free = match known {
                Ok(found) => found
                    .label
                    .expect_cluster(cluster.id)
                    .and(self.expect_no_foreign_data()),
                Err(LabelError::Absent) => label::expect_empty(&self.device()).await,
                Err(error) => Err(error),
            };
            free.map_err(|error| match error {
                LabelError::OtherCluster { .. } => anyhow!(
                    message!("{}: {error}; if that cluster has lost its data directories, `weft recover` brings its data back; \
                     use --force to overwrite it",
                    context()
                )),
                _ => anyhow!(message!("{}: {error}; use --force to overwrite it", context())),
            })?;
        }
        self.fresh_label(cluster).with_context(context).map(|_| ())
    }

    /// Labels the drive for `cluster`, unless it already has that cluster's label. Returns the label.
    ///
    /// # Errors
    /// As for [`LocalDrive::check`], or the drive has been labelled since it was opened, or the write fails.
    pub(crate) async fn label(&self, cluster: &Cluster, force: bool) -> anyhow::Result<Label> {
        // An earlier attempt that has timed out may still be writing.
        let _guard = self.label_lock.lock().await;
        // `force` applies to the contents that were checked, and not to a label that another server has written since.
        if let Ok(current) = label::read(&self.device()).await
            && self.uuid() != Some(current.label.drive_uuid)
        {
            *self.label.borrow_mut() = Ok(current);
            return Err(self.labelled_meanwhile());
        }
        let known = self.label.borrow().clone().ok();
        let found = ensure_label(&self.device(), known, cluster, self.given.label_class(), force)
            .await
            .with_context(|| format!("drive {}", self.path.display()))?;
        let label = found.label.clone();
        *self.label.borrow_mut() = Ok(found);
        self.foreign.set(None);
        // udev examines a device when a writer closes it, and then shows other programs that the drive is in use.
        let path = self.drive.path().to_owned();
        tokio::task::spawn_blocking(move || drop(std::fs::File::options().write(true).open(path)));
        Ok(label)
    }

    pub(super) fn labelled_meanwhile(&self) -> anyhow::Error {
        anyhow!(
            "drive {} has just been labelled by another server, or through another path; add it in one place only",
            self.path.display()
        )
    }

    /// Extends the label over the space that the drive has gained. Returns the end of the chunk area, in MiB.
    pub(super) async fn grow(&self, overwrite: Overwrite) -> Result<u32, LabelError> {
        let _guard = self.label_lock.lock().await;
        // Read the label again, because an earlier attempt may have failed halfway.
        let mut found = label::read(&self.device()).await?;
        label::grow(&self.device(), &mut found, overwrite).await?;
        let end_mib = found.label.chunks_end_mib;
        *self.label.borrow_mut() = Ok(found);
        Ok(end_mib)
    }

    /// Writes the drive ID and node ID to the label, unless both copies of the label have them. This also repairs a bad
    /// copy.
    pub(crate) async fn persist_id(&self, drive: DriveId, node: NodeId) -> anyhow::Result<()> {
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

    /// Applies `change` to the label, and writes the label if it has changed.
    ///
    /// # Errors
    /// The drive has no label or holds another program's data, or the write fails.
    pub(crate) async fn change_label(&self, change: impl FnOnce(&mut Label)) -> anyhow::Result<()> {
        let context = || format!("drive {}", self.path.display());
        self.expect_no_foreign_data().with_context(context)?;
        let _changing = self.label_lock.lock().await;
        let mut found = self.label.borrow().clone().with_context(context)?;
        let mut label = found.label.clone();
        change(&mut label);
        if label == found.label {
            return Ok(());
        }
        let device = self.device();
        let written = label::update(&device, &mut found, label).await;
        // Read the label again: the next change must know which copy the failed write has left intact.
        if written.is_err()
            && let Ok(read) = label::read(&device).await
        {
            found = read;
        }
        *self.label.borrow_mut() = Ok(found);
        written.with_context(context)
    }

    /// Whether a change of the label is in progress.
    pub(crate) fn is_label_changing(&self) -> bool {
        self.label_lock.try_lock().is_err()
    }

    /// The UUID in the drive's label, if it has one.
    pub(crate) fn uuid(&self) -> Option<DriveUuid> {
        self.expect_label().ok()
    }

    /// The UUID in the label of a drive that must have one.
    ///
    /// # Errors
    /// The label is missing or unreadable. The error names the remedy.
    pub(crate) fn expect_label(&self) -> anyhow::Result<DriveUuid> {
        match &*self.label.borrow() {
            Ok(found) => Ok(found.label.drive_uuid),
            Err(LabelError::Absent) => {
                bail!(message!("it has no label; add it with `weft drive add --path`"))
            }
            Err(error) => bail!(message!(
                "{error}; `weft drive add --path … --force` overwrites it"
            )),
        }
    }

    /// The drive ID that was last written to the label.
    pub(crate) fn former_id(&self) -> Option<DriveId> {
        self.label.borrow().as_ref().ok()?.label.drive
    }

    fn fresh_label(&self, cluster: &Cluster) -> Result<Label, LabelError> {
        new_label(cluster, self.given.label_class(), self.bytes())
    }
}

/// Returns the device's label if it belongs to `cluster`, and otherwise writes a new one.
///
/// # Errors
/// The device holds data and `force` is not set, or I/O fails.
pub(super) async fn ensure_label(
    device: &Device,
    known: Option<Found>,
    cluster: &Cluster,
    class: DriveClass,
    force: bool,
) -> anyhow::Result<Found> {
    if let Some(mut found) = known.filter(|found| found.label.cluster == cluster.id) {
        if let Some(data) = foreign_data(device, &found).await? {
            ensure!(
                force,
                message!("{}; use --force to overwrite it", LabelError::Overwritten(data))
            );
            tracing::warn!(uuid = %found.label.drive_uuid, %data, "overwriting foreign data because of --force");
            // The other program may have overwritten chunks too. A write mark of 0 makes the drive outdated, so it is
            // scrubbed.
            write_mark::write(device, 0).await?;
            label::reclaim(device, &mut found).await?;
        }
        return Ok(found);
    }
    let fresh = new_label(cluster, class, device.info().bytes())?;
    Ok(label::format(device, &fresh, overwrite(force)).await?)
}

/// Returns the data that another program has written beside the label `found`, if there is any.
pub(super) async fn foreign_data(device: &Device, found: &Found) -> Result<Option<ForeignData>, LabelError> {
    match label::expect_no_foreign_data(device, found).await {
        Err(LabelError::Overwritten(data)) => Ok(Some(data)),
        checked => checked.map(|()| None),
    }
}

/// Converts `--force` to an `Overwrite`.
pub(super) fn overwrite(force: bool) -> Overwrite {
    if force {
        Overwrite::Forced
    } else {
        Overwrite::Refused
    }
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

/// The drive's name in metrics: its short name, or its full path if one of the `others` has the same short name. Two
/// drives of one name would share a time series, and a healthy drive would hide a missing drive.
pub(crate) fn metric_name<'a>(
    entry: &DriveConfig,
    others: impl IntoIterator<Item = &'a DriveConfig>,
) -> String {
    let short = given_name(entry);
    if others
        .into_iter()
        .any(|other| other.path != entry.path && given_name(other) == short)
    {
        entry.path.display().to_string()
    } else {
        short
    }
}

/// The name that an entry gives its drive.
pub(crate) fn given_name(entry: &DriveConfig) -> String {
    entry.name.clone().unwrap_or_else(|| short_name(&entry.path))
}

/// The last component of a drive's path, without the extension for a regular file. Device names are kept whole: in
/// `nvme-eui.0025385b71b0a6d2`, the part after the dot is what identifies the drive.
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

/// The drive's name in the cluster, `NODE-DRIVE`. Characters that names cannot have are replaced, and room is left for
/// a two-digit suffix.
pub(crate) fn cluster_name(node: &str, drive: &str) -> String {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let drive: Vec<char> = drive.chars().map(|c| if allowed(c) { c } else { '-' }).collect();
    // Keep the end of the drive's name, which is the part that differs between drives. A node name of more than 32 bytes
    // does not shorten that part but lengthens the result, up to the limit of 128 bytes for a name.
    let length_max = DRIVE_NAME_BYTES_MAX - (node.len().min(32) + "-".len() + "-99".len());
    let node = &node[..node.floor_char_boundary(96)];
    let end: String = drive[drive.len().saturating_sub(length_max)..].iter().collect();
    format!("{node}-{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stable_device_paths_give_distinct_valid_names() {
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
        let longest = cluster_name(&"n".repeat(128), &short_name(Path::new(&long)));
        assert!(longest.ends_with("S676NX0R123456") && longest.len() + "-99".len() == 128);
    }

    #[test]
    fn drives_with_the_same_short_name_get_distinct_metric_names() {
        let entries = ["/srv/a/weft.img", "/srv/b/weft.img", "/srv/b/more.img"]
            .map(|path| DriveConfig::new(path.into()));
        let names = entries.each_ref().map(|entry| metric_name(entry, &entries));
        assert_eq!(names, ["/srv/a/weft.img", "/srv/b/weft.img", "more"]);
    }
}
