//! A snapshot, and what it is for.

use super::record::Snapshot;
use crate::map::replication::PointId;

/// What a snapshot is for, and so who deletes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A user has taken the snapshot.
    User,
    /// The schedule with this interval in seconds has taken the snapshot, and will delete it.
    Scheduled(u64),
    /// A schedule has taken the snapshot, and no schedule deletes it any more.
    Released,
    /// The next backup stores the changes since the snapshot. The snapshot's name says so.
    Backup,
    /// The snapshot is deleted as soon as nothing uses it.
    Temporary,
    /// The snapshot is a point of a replication.
    Point(PointId),
    /// The snapshot has writes that the other site has never got. It stays when its point is retired.
    Diverged(Option<PointId>),
}

impl Purpose {
    /// Whether Weft has taken the snapshot for an export, a backup or a replication, and not for the user.
    #[must_use]
    pub const fn is_internal(self) -> bool {
        match self {
            Self::Backup | Self::Temporary | Self::Point(_) => true,
            Self::User | Self::Scheduled(_) | Self::Released | Self::Diverged(_) => false,
        }
    }

    /// Whether a person has to decide about the snapshot's deletion.
    #[must_use]
    pub const fn is_wanted(self) -> bool {
        match self {
            Self::User | Self::Diverged(_) => true,
            Self::Scheduled(_) | Self::Released | Self::Backup | Self::Temporary | Self::Point(_) => false,
        }
    }
}

impl Snapshot {
    /// Returns what the snapshot is for.
    #[must_use]
    pub fn purpose(&self) -> Purpose {
        if self.is_temporary {
            Purpose::Temporary
        } else if self.is_diverged {
            Purpose::Diverged(self.point)
        } else if let Some(point) = self.point {
            Purpose::Point(point)
        } else if let Some(every) = self.schedule {
            Purpose::Scheduled(every)
        } else if self.was_scheduled {
            Purpose::Released
        } else if is_backup_name(&self.name) {
            Purpose::Backup
        } else {
            Purpose::User
        }
    }

    /// Gives the snapshot another purpose, and returns whether that has changed it.
    pub fn set_purpose(&mut self, purpose: Purpose) -> bool {
        let former = self.purpose();
        self.is_temporary = purpose == Purpose::Temporary;
        self.is_diverged = matches!(purpose, Purpose::Diverged(_));
        self.was_scheduled = purpose == Purpose::Released;
        self.schedule = None;
        self.point = None;
        match purpose {
            Purpose::Scheduled(every) => self.schedule = Some(every),
            Purpose::Point(point) => self.point = Some(point),
            Purpose::Diverged(point) => self.point = point,
            Purpose::User | Purpose::Released | Purpose::Backup | Purpose::Temporary => {}
        }
        former != self.purpose()
    }

    /// Ends the snapshot's point. Only a diverged snapshot outlives its last use.
    pub(crate) fn retire_point(&mut self) {
        self.set_purpose(if self.is_diverged {
            Purpose::Diverged(None)
        } else {
            Purpose::Temporary
        });
    }
}

/// Whether `name` is `backup-REPOSITORY-TIME`, as in every release.
pub(super) fn is_backup_name(name: &str) -> bool {
    let parts = name.strip_prefix("backup-").and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(repository, time)| {
        let shape = time.replace(|c: char| c.is_ascii_digit(), "0");
        repository.len() == 8
            && repository.bytes().all(|c| c.is_ascii_hexdigit())
            && shape == "00000000T000000.000Z"
    })
}
