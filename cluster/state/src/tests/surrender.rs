//! Epochs that their owners end without a final root.

use weft_proto::id::{Epoch, IncarnationId, NodeId, StripeNumber, VolumeId};

use super::Checked;
use crate::bands::BandPage;
use crate::{Command, Refusal, Reply};

fn serving() -> (Checked, VolumeId) {
    let (cluster, volume, _) = Checked::serving();
    (cluster, volume)
}

fn surrender(volume: VolumeId, epoch: u64, to: u32) -> Command {
    Command::Surrender {
        volume,
        epoch: Epoch(epoch),
        in_doubt: Vec::new(),
        to: NodeId(to),
    }
}

/// Returns the reply to the end of a takeover that has recovered the first epoch.
fn finish(cluster: &mut Checked, volume: VolumeId) -> Reply {
    let band = cluster.band(volume);
    let update = cluster.root(volume, band.id, &[]);
    cluster.apply(Command::FinishTakeover {
        update,
        recovered: Some(Epoch(1)),
        ended_at: StripeNumber(7),
    })
}

#[test]
fn a_surrendered_epoch_needs_no_fence_even_after_a_further_takeover() {
    let (mut cluster, volume) = serving();
    for _repetition in 0..2 {
        assert_eq!(cluster.accept(surrender(volume, 1, 2)), Reply::Epoch(Epoch(2)));
    }
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(2),
    });
    cluster.begin(volume, 3).unwrap();
    let grant = cluster.state.epoch_grant(volume, BandPage::ALL).unwrap();
    assert_eq!((grant.recover, grant.is_surrendered), (Some(Epoch(1)), true));
    finish(&mut cluster, volume).accepted().unwrap();
    assert!(cluster.state.map.is_live(IncarnationId(1)));
    assert!(matches!(
        cluster.refuse(surrender(volume, 1, 1)),
        Refusal::Stale { .. }
    ));
}

#[test]
fn a_successor_that_surrenders_waives_no_fence_of_a_dead_owner() {
    let (mut cluster, volume) = serving();
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    cluster.begin(volume, 2).unwrap();
    cluster.accept(surrender(volume, 2, 3));
    assert!(
        !cluster
            .state
            .epoch_grant(volume, BandPage::ALL)
            .unwrap()
            .is_surrendered
    );
    assert!(matches!(
        finish(&mut cluster, volume),
        Reply::Refused(Refusal::NotFenced { .. })
    ));
}
