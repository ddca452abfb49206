//! Raft logs and snapshots that earlier releases wrote (`testing/fixtures/README.md`) replay to the state that they had then.

use std::fs::{self, File};

use tempfile::TempDir;
use weft_state::constants::Constants;

use super::*;
use crate::raft::types::Entry;
use crate::{Config, MetadataService};

/// A member's directory as a release left it, and the snapshot that the release computed from its log.
struct Fixture {
    directory: TempDir,
    entries: Vec<Entry>,
    snapshot: SnapshotBody,
}

impl Fixture {
    fn unpack(level: u32) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let archive = format!(
            "{}/../testing/fixtures/level-{level}/raft.tar.gz",
            env!("CARGO_MANIFEST_DIR")
        );
        let archive = flate2::read::GzDecoder::new(File::open(archive).unwrap());
        tar::Archive::new(archive).unpack(directory.path()).unwrap();
        let snapshot = fs::read(directory.path().join("snapshots/current.snapshot")).unwrap();
        Self {
            entries: crate::log::all_entries(&directory.path().join("log")).unwrap(),
            snapshot: envelope::open(Kind::SNAPSHOT, &snapshot).unwrap(),
            directory,
        }
    }

    /// Applies the log from its first entry through `last`.
    fn replay(&self, constants: Constants, last: Option<LogId>) -> ClusterState {
        let mut state = ClusterState::default();
        state.map.constants = constants;
        for entry in self.entries.iter().filter(|entry| Some(entry.log_id) <= last) {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                state.apply(proposal.0.clone());
            }
        }
        state
    }
}

#[test]
fn the_log_of_every_level_replays_to_the_state_that_its_release_computed() {
    for level in 0..=Level::MAX.0 {
        let fixture = Fixture::unpack(level);
        let SnapshotBody { applied, state } = &fixture.snapshot;
        assert_eq!(state.map.level, Level(level));
        assert!(
            state.next.band > 500,
            "only {} bands were granted",
            state.next.band
        );
        assert!(
            fixture.replay(Constants::INITIAL, applied.last) == *state,
            "level {level}"
        );
    }
}

/// Checks the check: the log must depend on the rules that it is there to pin.
#[test]
fn another_constant_replays_to_other_grants() {
    let fixture = Fixture::unpack(0);
    let changes: [fn(&mut Constants); 10] = [
        |constants| constants.internal_bands_per_volume = 6,
        |constants| constants.map_divisor = 120,
        |constants| constants.internal_max_divisor = 8,
        |constants| constants.takeover_bands_per_volume = 1,
        |constants| constants.takeover_max_divisor = 3,
        |constants| constants.low_space_divisor = 64,
        |constants| constants.volume_bands_min = 16,
        |constants| constants.volume_bands_max += 1,
        |constants| constants.bands_per_grant_max = 1,
        |constants| constants.grants_remembered = 16,
    ];
    let unnoticed = changes.into_iter().enumerate().filter(|(_, change)| {
        let mut constants = Constants::INITIAL;
        change(&mut constants);
        let mut state = fixture.replay(constants, fixture.snapshot.applied.last);
        state.map.constants = Constants::INITIAL;
        state == fixture.snapshot.state
    });
    assert_eq!(
        unnoticed.map(|(index, _)| index).collect::<Vec<_>>(),
        [0_usize; 0]
    );
}

#[tokio::test]
async fn a_member_starts_from_the_snapshot_and_log_of_every_level() {
    for level in 0..=Level::MAX.0 {
        let fixture = Fixture::unpack(level);
        let last = fixture.entries.last().map(|entry| entry.log_id);
        let expected = fixture.replay(Constants::INITIAL, last);
        assert!(
            expected.layouts != fixture.snapshot.state.layouts,
            "entries follow the snapshot"
        );
        let service = MetadataService::start(Config::new(fixture.directory.path(), 1))
            .await
            .unwrap();
        // Not the map: as the leader, this member soon declares the recorded agents dead.
        let caught_up = async {
            while service.local_state().layouts != expected.layouts {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(120), caught_up)
            .await
            .unwrap();
        service.shutdown().await;
    }
}
