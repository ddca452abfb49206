//! The label (superblock) of a drive: which cluster it belongs to, and which drive it is.
//!
//! ```text
//!  0        1 MiB                                       size − 1 MiB      size (whole MiB)
//!  ├ label 0 ┼───────────────── chunks ─────────────────────┼─ label 1 ─────┤
//! ```
//!
//! The label is stored at both ends of the drive. This module works over any [`Device`], so external drives carry a label
//! too. Each copy has a generation, and the newer valid copy counts. An update writes the worse copy first, and the other
//! copy only when that write is durable, so at every moment one copy is intact.
//!
//! [`read`] changes nothing, and reports the state of the copies; [`repair`] makes them equal again; [`format()`] gives a
//! drive its first label, and refuses a drive that is in use; [`update`] changes an existing label; [`erase()`] zeroes the
//! whole drive; [`grow()`] extends a label over new space. Call [`expect_no_foreign_data`] before any change of a label that
//! was just read.
//!
//! A label holds the cluster's authentication key, so anyone who can read the drive can forge stripe headers. The key keeps
//! a guest's data from being mistaken for a header. It is no defence against an attacker who has the drive.
//!
//! Format: `docs/format/label.md`.

mod erase;
mod foreign;
mod grow;
mod layout;
pub mod marks;
pub mod scan_set;
pub mod write_mark;

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::band::DriveClass;
use weft_proto::id::{ClusterId, DriveId, DriveUuid, NodeId};
use weft_proto::units::{Lba, LbaRange, MIB};

use crate::{BlockError, Device, Durability};
pub use erase::erase;
pub use foreign::{ForeignData, expect_no_foreign_data, reclaim};
pub use grow::grow;
use layout::{COPY_BYTES, HEADER_BYTES, Invalid};

/// The smallest drive: one 64 MiB slab of chunks and a label at each end.
pub const DRIVE_BYTES_MIN: u64 = 66 * MIB;

/// Most bytes of [`Label::body`]: the area of one copy, less its header.
pub const BODY_BYTES_MAX: usize = COPY_BYTES - HEADER_BYTES;

/// Where the chunk area begins.
const CHUNKS_START_MIB: u32 = 1;

/// The contents of a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// The cluster that owns the drive.
    pub cluster: ClusterId,
    /// The drive's identity, drawn at random when the drive was formatted.
    pub drive_uuid: DriveUuid,
    /// The drive's number in the cluster. `None` until the metadata service has assigned it.
    pub drive: Option<DriveId>,
    /// The node that serves the drive. `None` for an external drive, and until the node has a number.
    pub node: Option<NodeId>,
    /// The class of the drive's medium.
    pub class: DriveClass,
    /// Size of the drive in whole MiB when it was formatted or last extended by [`grow()`]. The last copy ends there.
    pub size_mib: u32,
    /// Where the chunk area begins.
    pub chunks_start_mib: u32,
    /// Where the chunk area ends, exclusive.
    pub chunks_end_mib: u32,
    /// The cluster's key, which authenticates stripe headers.
    pub key: AuthenticationKey,
    /// At most [`BODY_BYTES_MAX`] bytes that this module does not interpret. The agent stores the cluster's catalog here.
    pub body: Vec<u8>,
    /// The cluster generation. `None` in a label of version 1, which clusters below level 3 write.
    pub cluster_generation: Option<u64>,
}

impl Label {
    /// Returns the label for a drive of `drive_bytes` bytes, with the largest possible chunk area.
    pub fn new(
        cluster: ClusterId,
        key: AuthenticationKey,
        drive_uuid: DriveUuid,
        class: DriveClass,
        drive_bytes: u64,
    ) -> Result<Self, LabelError> {
        if drive_bytes < DRIVE_BYTES_MIN {
            return Err(LabelError::TooSmall {
                bytes: drive_bytes,
                minimum: DRIVE_BYTES_MIN,
            });
        }
        let size_mib =
            u32::try_from(drive_bytes / MIB).map_err(|_| LabelError::TooLarge { bytes: drive_bytes })?;
        Ok(Self {
            cluster,
            drive_uuid,
            drive: None,
            node: None,
            class,
            size_mib,
            chunks_start_mib: CHUNKS_START_MIB,
            chunks_end_mib: size_mib - 1,
            key,
            body: Vec::new(),
            cluster_generation: None,
        })
    }

    /// Refuses the label of another cluster.
    pub fn expect_cluster(&self, expected: ClusterId) -> Result<(), LabelError> {
        if self.cluster == expected {
            return Ok(());
        }
        Err(LabelError::OtherCluster {
            found: self.cluster,
            expected,
        })
    }
}

/// The cluster's key for stripe headers. Never printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AuthenticationKey(pub [u8; 32]);

impl std::fmt::Debug for AuthenticationKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthenticationKey(..)")
    }
}

/// The location of one of the label's two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPlace {
    /// The first MiB.
    First,
    /// The last whole MiB.
    Last,
}

impl CopyPlace {
    fn other(self) -> Self {
        match self {
            Self::First => Self::Last,
            Self::Last => Self::First,
        }
    }
}

/// A label that was found on a drive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The contents of the newest valid copy.
    pub label: Label,
    /// The label's generation, which increases with each change.
    pub generation: u64,
    /// The copy that is damaged, missing or older, if any. [`repair`] rewrites that copy.
    pub worse: Option<CopyPlace>,
}

/// Why a drive's label cannot be read, used or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// Neither end holds a label.
    #[error("no weft label on this drive")]
    Absent,
    /// The drive had a label, but neither copy is intact.
    #[error("both copies of the drive's label are damaged")]
    Damaged,
    /// A later release of Weft wrote the label, in a version that this release does not know.
    #[error(
        "the drive's label has version {version}, but this version of weft supports up to {known}; upgrade weft"
    )]
    FutureVersion {
        /// The version of the label on the drive.
        version: u32,
        /// The latest version that this release knows.
        known: u32,
    },
    /// A later release wrote the label, with required features that this release does not know.
    #[error(
        "the drive's label needs features {0:#x}, which this version of weft does not support; upgrade weft"
    )]
    UnknownFeatures(u64),
    /// The drive belongs to another cluster.
    #[error("the drive belongs to cluster {found}, not to {expected}")]
    OtherCluster {
        /// The cluster that the label names.
        found: ClusterId,
        /// The cluster that the caller expected.
        expected: ClusterId,
    },
    /// The drive is formatted already.
    #[error("the drive is formatted already: {drive_uuid} of cluster {cluster}")]
    Formatted {
        /// The cluster that owns the drive.
        cluster: ClusterId,
        /// The drive's identity in that label.
        drive_uuid: DriveUuid,
    },
    /// The drive has no label, but data where the label would go: a file system, a partition table or another product.
    #[error("the drive is not empty: it holds data that is not weft's")]
    Foreign,
    /// A label remains, but another program has written to the drive.
    #[error("the drive holds foreign data ({0})")]
    Overwritten(ForeignData),
    /// The drive has no room for chunks.
    #[error("the drive is too small: it has {bytes} bytes and needs at least {minimum}")]
    TooSmall {
        /// The size of the drive.
        bytes: u64,
        /// [`DRIVE_BYTES_MIN`].
        minimum: u64,
    },
    /// The drive is too large for its offsets to be stored as 32-bit numbers of MiB.
    #[error("the drive is too large: it has {bytes} bytes, and the limit is 2^52")]
    TooLarge {
        /// The size of the drive.
        bytes: u64,
    },
    /// The drive is smaller than it was when it was formatted.
    #[error("the drive has shrunk from {labelled_mib} MiB to {size_mib} MiB")]
    Shrunk {
        /// The size that the label records.
        labelled_mib: u32,
        /// The present size of the drive.
        size_mib: u64,
    },
    /// The body is longer than the label has room for.
    #[error("label body of {bytes} bytes exceeds the limit of {maximum}")]
    BodyTooLong {
        /// The length of the body.
        bytes: usize,
        /// The limit, which is at most [`BODY_BYTES_MAX`].
        maximum: usize,
    },
    /// The label's generation cannot be increased. A label that has counted its changes from 1 never gets there.
    #[error(
        "the generation counter of the drive's label is at its maximum; the label can be erased but not updated"
    )]
    LastGeneration,
    /// A read or write of the drive failed.
    #[error("{0}")]
    Io(#[from] BlockError),
}

/// Reads the label from the newest valid copy. Changes nothing.
///
/// # Errors
/// [`LabelError`]; `Absent` for a drive that never had a label.
pub async fn read(device: &Device) -> Result<Found, LabelError> {
    let bytes = device.info().bytes();
    if bytes < 2 * MIB {
        return Err(LabelError::TooSmall {
            bytes,
            minimum: DRIVE_BYTES_MIN,
        });
    }
    let first = read_copy(device, 0, CopyPlace::First).await?;
    // The drive may have grown, so the size in the first copy locates the last copy.
    let labelled_mib = match &first {
        Ok((label, _)) => Some(label.size_mib),
        Err(_) => None,
    };
    let size_mib = bytes / MIB;
    if let Some(labelled_mib) = labelled_mib
        && u64::from(labelled_mib) > size_mib
    {
        return Err(LabelError::Shrunk {
            labelled_mib,
            size_mib,
        });
    }
    let last_at = labelled_mib.map_or(size_mib, u64::from) * MIB - MIB;
    let last = read_copy(device, last_at, CopyPlace::Last).await?;
    // A last copy whose size contradicts its location could put chunks and repairs past the end of the drive.
    let last = last.and_then(|(label, generation)| {
        if u64::from(label.size_mib) * MIB == last_at + MIB {
            Ok((label, generation))
        } else {
            Err(Invalid::Damaged)
        }
    });
    choose(first, last)
}

/// The result of reading one copy: its label and generation, or why it is invalid.
type ReadCopy = Result<(Label, u64), Invalid>;

fn choose(first: ReadCopy, last: ReadCopy) -> Result<Found, LabelError> {
    // Fail if either copy has a later version. The other copy is then older, and acting on it could undo what the later
    // release did.
    for copy in [&first, &last] {
        if let Err(Invalid::Features(features)) = copy {
            return Err(LabelError::UnknownFeatures(*features));
        }
        if let Err(Invalid::Version(version)) = copy {
            return Err(LabelError::FutureVersion {
                version: *version,
                known: layout::Version::CURRENT.0,
            });
        }
    }
    let (label, generation, worse) = match (first, last) {
        (Ok(first), Ok(last)) if first == last => (first.0, first.1, None),
        (Ok(first), Ok(last)) if first.1 >= last.1 => (first.0, first.1, Some(CopyPlace::Last)),
        (Ok(_), Ok(last)) => (last.0, last.1, Some(CopyPlace::First)),
        (Ok(first), Err(_)) => (first.0, first.1, Some(CopyPlace::Last)),
        (Err(_), Ok(last)) => (last.0, last.1, Some(CopyPlace::First)),
        (Err(Invalid::Absent), Err(Invalid::Absent)) => return Err(LabelError::Absent),
        (Err(_), Err(_)) => return Err(LabelError::Damaged),
    };
    Ok(Found {
        label,
        generation,
        worse,
    })
}

/// Rewrites the worse copy, if there is one, from the better copy.
pub async fn repair(device: &Device, found: &mut Found) -> Result<(), LabelError> {
    if let Some(place) = found.worse {
        log_repair(found, place);
        write_copy(device, &found.label, found.generation, place).await?;
        found.worse = None;
    }
    Ok(())
}

fn log_repair(found: &Found, place: CopyPlace) {
    tracing::warn!(
        uuid = %found.label.drive_uuid,
        ?place,
        "one copy of a drive label is damaged or outdated; restoring it from the other copy"
    );
}

/// Reads the label, checks that it belongs to `cluster`, and repairs it. An agent does this when it starts.
pub async fn open(device: &Device, cluster: ClusterId) -> Result<Found, LabelError> {
    let mut found = read(device).await?;
    // Nothing may be written to a drive that another cluster or program uses.
    found.label.expect_cluster(cluster)?;
    expect_no_foreign_data(device, &found).await?;
    repair(device, &mut found).await?;
    Ok(found)
}

/// Whether [`format()`] may overwrite the existing contents of a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overwrite {
    /// Labels and foreign data are overwritten, at an operator's request.
    Forced,
    /// Only an empty drive is formatted.
    Refused,
}

/// Checks that a drive without a label has only zeroes where the two copies would go.
pub async fn expect_empty(device: &Device) -> Result<(), LabelError> {
    let last_at = device.info().bytes().saturating_sub(MIB);
    if is_zero(device, 0).await? && is_zero(device, last_at).await? {
        Ok(())
    } else {
        Err(LabelError::Foreign)
    }
}

/// Gives a drive its first label.
///
/// # Errors
/// [`LabelError::Formatted`], `Damaged`, `FutureVersion` and `Foreign` for a drive that is not empty, unless forced; nothing
/// is written then. [`LabelError::Shrunk`] if the size in `label` exceeds that of the drive.
pub async fn format(device: &Device, label: &Label, overwrite: Overwrite) -> Result<Found, LabelError> {
    let size_mib = device.info().bytes() / MIB;
    if u64::from(label.size_mib) > size_mib {
        return Err(LabelError::Shrunk {
            labelled_mib: label.size_mib,
            size_mib,
        });
    }
    check_body(label)?;
    let found = read(device).await;
    if overwrite == Overwrite::Refused {
        match &found {
            Ok(found) => {
                return Err(LabelError::Formatted {
                    cluster: found.label.cluster,
                    drive_uuid: found.label.drive_uuid,
                });
            }
            Err(LabelError::Absent) => {}
            Err(error) => return Err(error.clone()),
        }
        expect_empty(device).await?;
    }
    // The generation exceeds that of any existing label, so that an old copy never wins over a new copy.
    let generation = found.map_or(Ok(1), |found| generation_after(&found))?;
    // Erase the signatures that file systems, partition tables and other products keep at both ends, so that no probe finds
    // any of them.
    let last_at = u64::from(label.size_mib) * MIB - MIB;
    write_zeroed(device, 0, MIB).await?;
    write_zeroed(device, last_at, device.info().bytes() - last_at).await?;
    write_copy(device, label, generation, CopyPlace::First).await?;
    write_copy(device, label, generation, CopyPlace::Last).await?;
    Ok(Found {
        label: label.clone(),
        generation,
        worse: None,
    })
}

/// Changes the label of a drive to `label`. `found` is the label that was last read or written.
///
/// # Errors
/// [`LabelError::Io`]: then the drive holds the old or the new label, and `found` has to be read again.
pub async fn update(device: &Device, found: &mut Found, label: Label) -> Result<(), LabelError> {
    check_body(&label)?;
    let generation = generation_after(found)?;
    // Write the worse copy first. Until that write is durable, the other copy is the only intact one.
    let first = found.worse.unwrap_or(CopyPlace::First);
    if found.worse.is_some() {
        log_repair(found, first);
    }
    write_copy(device, &label, generation, first).await?;
    write_copy(device, &label, generation, first.other()).await?;
    // Zero the rest of a longer old body, which would look like foreign data if the header were damaged.
    let [old, new] =
        [&found.label, &label].map(|label| label.body.len().next_multiple_of(HEADER_BYTES) as u64);
    if new < old {
        for at in [0, u64::from(label.size_mib) * MIB - MIB] {
            write_zeroed(device, at + HEADER_BYTES as u64 + new, old - new).await?;
        }
    }
    *found = Found {
        label,
        generation,
        worse: None,
    };
    Ok(())
}

fn generation_after(found: &Found) -> Result<u64, LabelError> {
    found.generation.checked_add(1).ok_or(LabelError::LastGeneration)
}

fn check_body(label: &Label) -> Result<(), LabelError> {
    let maximum = label
        .cluster_generation
        .map_or(BODY_BYTES_MAX, |_| write_mark::OFFSET as usize - HEADER_BYTES);
    if label.body.len() > maximum {
        return Err(LabelError::BodyTooLong {
            bytes: label.body.len(),
            maximum,
        });
    }
    Ok(())
}

async fn read_copy(device: &Device, at: u64, place: CopyPlace) -> Result<ReadCopy, BlockError> {
    let header = match read_bytes(device, at, HEADER_BYTES).await {
        Ok(block) => layout::decode_header(&block, place),
        // A medium error counts as damage, so that the other copy is used.
        Err(BlockError::Unrecovered { .. }) => Err(Invalid::Damaged),
        Err(error) => return Err(error),
    };
    let header = match header {
        Ok(header) => header,
        Err(invalid) => return Ok(Err(invalid)),
    };
    let body_bytes = header.body_bytes;
    match read_bytes(
        device,
        at + HEADER_BYTES as u64,
        body_bytes.next_multiple_of(HEADER_BYTES),
    )
    .await
    {
        Ok(body) => Ok(header.with_body(body[..body_bytes].to_vec())),
        Err(BlockError::Unrecovered { .. }) => Ok(Err(Invalid::Damaged)),
        Err(error) => Err(error),
    }
}

async fn write_copy(
    device: &Device,
    label: &Label,
    generation: u64,
    place: CopyPlace,
) -> Result<(), BlockError> {
    let at = match place {
        CopyPlace::First => 0,
        CopyPlace::Last => u64::from(label.size_mib) * MIB - MIB,
    };
    let bytes = layout::encode(label, generation, place);
    let mut padded = AlignedBuf::zeroed(bytes.len().next_multiple_of(HEADER_BYTES));
    padded[..bytes.len()].copy_from_slice(&bytes);
    let padded = padded.freeze();
    // Write the body before the header. An interrupted write then leaves the old header, which does not match the new body,
    // or no header at all.
    let header = padded.slice(..HEADER_BYTES);
    write_bytes(device, at + HEADER_BYTES as u64, padded.slice(HEADER_BYTES..)).await?;
    write_bytes(device, at, header).await
}

/// Reads `len` bytes (whole blocks) at offset `at`, in as many transfers as the device needs.
async fn read_bytes(device: &Device, at: u64, len: usize) -> Result<Bytes, BlockError> {
    let info = device.info();
    let step = (info.transfer_bytes_max as usize).max(info.block_bytes as usize);
    if len <= step {
        return device.read(byte_range(device, at, len)).await;
    }
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let part = step.min(len - bytes.len());
        let range = byte_range(device, at + bytes.len() as u64, part);
        bytes.extend_from_slice(&device.read(range).await?);
    }
    Ok(bytes.into())
}

async fn write_bytes(device: &Device, mut at: u64, mut bytes: Bytes) -> Result<(), BlockError> {
    let step = device.info().transfer_bytes_max as usize;
    while !bytes.is_empty() {
        let part = bytes.split_to(step.min(bytes.len()));
        let start = byte_range(device, at, 0).start;
        at += part.len() as u64;
        device.write(start, &[part], Durability::Durable).await?;
    }
    Ok(())
}

async fn write_zeroed(device: &Device, at: u64, len: u64) -> Result<(), BlockError> {
    write_bytes(device, at, AlignedBuf::zeroed(len as usize).freeze()).await
}

async fn is_zero(device: &Device, at: u64) -> Result<bool, BlockError> {
    let bytes = read_bytes(device, at, MIB as usize).await?;
    Ok(bytes.iter().all(|byte| *byte == 0))
}

fn byte_range(device: &Device, at: u64, len: usize) -> LbaRange {
    let block_bytes = u64::from(device.info().block_bytes);
    LbaRange {
        start: Lba(at / block_bytes),
        count: len as u64 / block_bytes,
    }
}

#[cfg(test)]
mod change_tests;
#[cfg(test)]
mod tests;
