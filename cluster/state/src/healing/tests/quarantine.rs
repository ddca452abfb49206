//! Chunks leave quarantine only by their writer's word about one stay, and rebuilds cannot fill it.

use weft_proto::band::{Band, Replacement};
use weft_proto::id::{DriveId, Epoch, IncarnationId};

use super::{serving, set_state};
use crate::command::ReplacementRequest;
use crate::command::drives::{HealCommand, QuarantinedChunk};
use crate::leader::propose::propose_replacement;
use crate::map::DriveState;
use crate::tests::{Checked, geometry};
use crate::{Command, Refusal, Reply};

const WRITER: IncarnationId = IncarnationId(1);

fn request(band: &Band, request: u64) -> ReplacementRequest {
    ReplacementRequest {
        volume: band.volume,
        epoch: Epoch(1),
        request,
        band: band.id,
        column: 1,
        version: 0,
    }
}

fn grant(band: &Band, number: u64) -> Command {
    Command::GrantReplacement {
        request: request(band, number),
        drive: DriveId(3),
    }
}

/// Runs an attempt whose writes do not complete.
fn hang(cluster: &mut Checked, band: &Band, grant: Command) -> Replacement {
    let Reply::Replacement(replacement) = cluster.accept(grant) else {
        panic!("no replacement");
    };
    cluster.accept(Command::ReturnReplacement {
        volume: band.volume,
        epoch: Epoch(1),
        replacement,
        drained: false,
    });
    replacement
}

fn release(incarnation: IncarnationId, chunks: &[QuarantinedChunk]) -> Command {
    Command::Heal(HealCommand::ReleaseQuarantine {
        incarnation,
        chunks: chunks.to_vec(),
    })
}

#[test]
fn a_late_release_does_not_end_a_later_stay_of_the_same_chunk() {
    let (mut cluster, _, band) = serving(3, geometry(1, 1));
    let first = hang(&mut cluster, &band, grant(&band, 1));
    let listed = cluster.state.quarantined(WRITER);
    assert_eq!(
        cluster.accept(release(IncarnationId(2), &listed)),
        Reply::Unchanged,
        "not the writer"
    );
    assert_eq!(cluster.accept(release(WRITER, &listed)), Reply::Applied);
    assert_eq!(cluster.state.chunks[&DriveId(3)].space.allocated_mib(), 0);
    assert_eq!(hang(&mut cluster, &band, grant(&band, 2)).chunk, first.chunk);
    assert_eq!(cluster.accept(release(WRITER, &listed)), Reply::Unchanged);
    assert_eq!(cluster.state.quarantined(WRITER).len(), 1);
}

#[test]
fn late_copies_of_an_aborted_attempt_cannot_install_its_released_chunk() {
    let (mut cluster, volume, band) = serving(3, geometry(1, 1));
    let Reply::Replacement(replacement) = cluster.accept(grant(&band, 1)) else {
        panic!("no replacement");
    };
    hang(&mut cluster, &band, grant(&band, 2));
    let listed = cluster.state.quarantined(WRITER);
    cluster.accept(release(WRITER, &listed));
    for late in [
        grant(&band, 1),
        Command::InstallReplacement {
            volume,
            epoch: Epoch(1),
            replacement,
            drained: true,
        },
        grant(&band, 2),
    ] {
        assert!(matches!(cluster.refuse(late), Refusal::NoSuchReplacement { .. }));
    }
}

#[test]
fn attempts_on_hung_drives_move_on_and_take_a_bounded_share_of_each() {
    let (mut cluster, _, band) = serving(4, geometry(1, 1));
    cluster.accept(set_state(2, DriveState::Failed));
    let mut drives = Vec::new();
    for number in 0..100 {
        if let Ok(grant) = propose_replacement(&cluster.state, &request(&band, number)) {
            drives.push(hang(&mut cluster, &band, grant).chunk.drive);
        }
    }
    assert_ne!(drives[0], drives[1]);
    for drive in [3, 4] {
        assert_eq!(
            cluster.state.chunks[&DriveId(drive)].quarantined_mib(),
            256 / 16 + 1
        );
    }
}
