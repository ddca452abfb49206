//! The persisted guest attachments of this server, which are restored when the agent restarts.
//!
//! The file holds desired state: an attachment stays until it is detached or loses its access, even while this node does
//! not present its volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_common::state_file;

/// The file's name in the data directory.
pub(crate) const FILE: &str = "guests.json";

/// The guest attachment of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedGuest {
    /// The volume's UUID, which identifies it: it may have been renamed, and another volume may have taken its name.
    pub(crate) uuid: [u8; 16],
    /// The path of the vfio-user socket.
    pub(crate) path: PathBuf,
    /// Whether the controller's doorbells are memory-mapped instead of trapped.
    #[serde(default)]
    pub(crate) map_doorbells: bool,
    /// Whether the socket has to lie under `guests.socket_directories`: it was attached in a secure cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) confined: bool,
    /// Whether the guest has the host NQN of this node. Below level 9 all guests of a volume have one NQN.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_name_of_node: bool,
}

/// Attachments by volume name.
pub(crate) type PersistedGuests = BTreeMap<String, PersistedGuest>;

/// Reads the attachments. A missing file means that there are none.
pub(crate) fn read(file: &Path) -> anyhow::Result<PersistedGuests> {
    Ok(state_file::read(file)?.unwrap_or_default())
}

/// Replaces the file atomically. Blocks on the disk.
pub(crate) fn write(file: &Path, guests: &PersistedGuests) -> anyhow::Result<()> {
    state_file::write(file, &serde_json::to_vec_pretty(guests)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_round_trip_and_a_damaged_file_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("guests.json");
        assert_eq!(read(&file).unwrap(), PersistedGuests::new());
        let guest = PersistedGuest {
            uuid: [7; 16],
            path: "/run/guest".into(),
            map_doorbells: true,
            confined: true,
            has_name_of_node: true,
        };
        let guests = PersistedGuests::from([("disk".to_owned(), guest)]);
        write(&file, &guests).unwrap();
        assert_eq!(read(&file).unwrap(), guests);
        std::fs::write(&file, "{").unwrap();
        weft_message::assert_says!(format!("{:#}", read(&file).unwrap_err()), "guests.json");
    }
}
