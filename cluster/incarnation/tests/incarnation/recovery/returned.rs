//! A recovery lacks more drives than the volume tolerates, and the drives return for a later recovery.

use weft_proto::band::FoundChunk;
use weft_proto::id::{BandId, Epoch, LayerId, StripeNumber};

use super::*;

/// A cluster that has run the whole script and has then lost its metadata.
struct Outage {
    scene: Scene,
    /// The catalog in the labels of the drives that are offline.
    former: Catalog,
}

impl Outage {
    fn new() -> Self {
        let scene = Scene::new();
        scene.script(u64::MAX).unwrap();
        scene.crash();
        let former = Catalog::of(&scene.service.0.borrow().map, None).unwrap();
        Self { scene, former }
    }

    /// Plans a recovery without the drives `missing`. The drives that the state has as failed have returned, with their labels.
    fn plan(&self, missing: &[DriveId], adjust: impl FnOnce(&mut Survey)) -> Plan {
        let map = self.scene.service.0.borrow().map.clone();
        let relabel = |survey: &mut Survey| {
            for drive in &mut survey.drives {
                let id = drive.id.unwrap();
                drive.catalog = Catalog::of(&map, Some(VOLUME));
                if map.drives[&id].state == DriveState::Failed {
                    drive.uuid = DriveUuid([id.0 as u8; 16]);
                    drive.catalog = Some(self.former.clone());
                }
            }
            adjust(survey);
        };
        self.scene.plan_with(missing, false, relabel).0
    }

    fn expect_every_write(&self) {
        self.scene.restart_agents();
        let owner = self.scene.open().unwrap();
        self.scene.read_all(&owner).unwrap();
        if let Err(violation) = self.scene.recorder.borrow().check() {
            panic!("{violation}");
        }
    }
}

/// Returns all drives but `found`.
fn all_but(found: &[u32]) -> Vec<DriveId> {
    (1..=DRIVES)
        .filter(|id| !found.contains(id))
        .map(DriveId)
        .collect()
}

/// Returns a chunk that another volume has written after a recovery. A scan leaves the chunk alone, at its offset 0.
fn later_chunk() -> FoundChunk {
    FoundChunk {
        volume: VolumeId(1 << 30),
        layer: LayerId(1),
        epoch: Epoch(1),
        band: BandId(1 << 30),
        geometry: GEOMETRY,
        column: 0,
        offset_mib: 0,
        shards: 1,
        rows: 2,
        columns_used: 0b1101,
        first_stripe: StripeNumber(1),
        last_plain_stripe: StripeNumber(1),
        closed_through: StripeNumber(0),
        host_blocks_end: 1,
        roots: Vec::new(),
        first_row: 0,
    }
}

#[test]
fn returned_drives_restore_a_doubtful_or_lost_volume_completely() {
    for first in 1..=DRIVES {
        for second in first..=DRIVES {
            let outage = Outage::new();
            let offline = all_but(&[first, second]);
            println!("without {offline:?}");
            let partial = outage.plan(&offline, |_| ());
            assert_ne!(partial.findings[0].verdict, Verdict::Complete);
            outage.scene.restore(partial);
            // A recovery in between, which still lacks the drives, must pass the record on.
            if first == second {
                outage.scene.restore(outage.plan(&offline, |_| ()));
            }
            let whole = outage.plan(&[], |_| ());
            assert_eq!(
                whole.findings[0].verdict,
                Verdict::Complete,
                "{:?}",
                whole.findings
            );
            assert_eq!(whole.returned_drives.len(), offline.len());
            assert_eq!(whole.missing_drives, [""; 0]);
            assert_eq!(whole.cluster.absences, []);
            outage.scene.restore(whole);
            outage.expect_every_write();
        }
    }
}

#[test]
fn a_lost_volume_returns_as_doubtful_once_its_space_may_have_been_reused() {
    let outage = Outage::new();
    let offline = all_but(&[1]);
    // With another key the scan finds no root.
    let partial = outage.plan(&offline, |survey| survey.key = HeaderKey([0; 32]));
    assert_eq!(partial.findings[0].verdict, Verdict::Lost);
    outage.scene.restore(partial);
    let unused = outage.plan(&[], |_| ());
    assert_eq!(
        unused.findings[0].verdict,
        Verdict::Complete,
        "{:?}",
        unused.findings
    );
    let reused = outage.plan(&[], |survey| survey.drives[0].chunks.push(later_chunk()));
    let finding = &reused.findings[0];
    assert_eq!((finding.id, finding.verdict), (VOLUME, Verdict::Doubtful));
    weft_message::assert_says!(finding.notes.concat(), "written to free space");
    outage.scene.restore(unused);
    outage.expect_every_write();
}

#[test]
fn a_doubtful_volume_that_was_served_keeps_its_contents_and_stays_doubtful() {
    let outage = Outage::new();
    // A former code with less parity makes the volume doubtful, although the volume can be served.
    let lower_parity = |survey: &mut Survey| {
        for drive in &mut survey.drives {
            drive.catalog.as_mut().unwrap().parity.insert(VOLUME, 1);
        }
    };
    let partial = outage.plan(&all_but(&[1, 2, 3]), lower_parity);
    assert_eq!(partial.findings[0].verdict, Verdict::Doubtful);
    let scene = &outage.scene;
    scene.restore(partial);
    scene.restart_agents();
    let (process, engine) = scene.open().unwrap();
    scene.world.block_on(process, scene.io(&engine, 20, 4)).unwrap();
    scene.crash();
    let whole = outage.plan(&[], |_| ());
    let finding = &whole.findings[0];
    assert_eq!(finding.verdict, Verdict::Doubtful);
    weft_message::assert_says!(finding.notes.concat(), "`--rewind volume`");
    scene.restore(whole);
    outage.expect_every_write();
}
