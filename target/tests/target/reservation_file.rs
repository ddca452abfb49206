//! The reservation file after a write that failed halfway.

use std::fs;
use std::path::Path;

use weft_block::memory::MemoryDrive;
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::{PersistChange, RegisterAction};
use weft_target::reservation::{ReservationError, ReservedNamespace};

use crate::common::{UUID, run};

fn open(path: &Path) -> ReservedNamespace {
    ReservedNamespace::open(MemoryDrive::device(1 << 20), UUID, Some(path.to_owned())).unwrap()
}

async fn register(namespace: &ReservedNamespace, key: u8) -> Result<(), ReservationError> {
    let host = HostId([key; 16]);
    namespace
        .register(
            host,
            RegisterAction::Register,
            false,
            0,
            key.into(),
            PersistChange::Set,
        )
        .await
}

/// Returns the keys that a restart would find.
fn stored_keys(path: &Path) -> Vec<u64> {
    let registrants = open(path).report().registrants;
    registrants.iter().map(|registrant| registrant.key).collect()
}

/// A write can fail after its rename, when the directory is synced.
#[test]
fn ending_persistence_clears_a_file_that_a_failed_write_has_replaced() {
    run(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("d1.reservations");
        let namespace = open(&path);
        let temporary = path.with_extension("tmp");
        fs::create_dir(&temporary).unwrap();
        let failed = register(&namespace, 1).await;
        assert!(
            matches!(failed, Err(ReservationError::NotPersisted(_))),
            "{failed:?}"
        );
        fs::remove_dir(&temporary).unwrap();
        // That write failed before its rename. The namespace cannot tell, so a second one supplies the file.
        register(&open(&path), 1).await.unwrap();
        assert_eq!(stored_keys(&path), [1]);

        namespace.set_ptpl(false).await.unwrap();
        assert_eq!(stored_keys(&path), [0; 0]);
    });
}

#[test]
fn a_torn_temporary_file_is_ignored_and_replaced() {
    run(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("d1.reservations");
        register(&open(&path), 1).await.unwrap();
        // Longer than the next table, so that a rest of it would show.
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, [0xff; 500]).unwrap();
        assert_eq!(stored_keys(&path), [1]);

        register(&open(&path), 2).await.unwrap();
        assert_eq!(stored_keys(&path), [1, 2]);
        assert!(!temporary.exists());
    });
}
