use std::collections::BTreeSet;

use weft_placement::DomainLevel;
use weft_proto::band::{Band, BandPurpose, ChunkSize, DriveClass, Tier};
use weft_proto::id::{DriveId, DriveUuid, IncarnationId, NodeId, PoolId, VolumeId};
use weft_proto::media::Zones;
use weft_proto::scan_set::Coverage;

use crate::command::BandRequest;
use crate::command::drives::ScanSetCommand;
use crate::command::pools::TierCommand;
use crate::command::{DriveCommand, NewDrive, NewPool, NewVolume};
use crate::leader::propose::propose_bands;
use crate::map::DriveHome;
use crate::map::pool::FastPool;
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Refusal, Reply};

const FAST: PoolId = PoolId(1);
const ZONED: PoolId = PoolId(2);
const ZONES: Zones = Zones {
    chunk_size: ChunkSize::Gib1,
    open_chunks_max: 5,
    zone_bytes: 1077 << 20,
    unused_bytes: 0,
};

fn add_drive(id: u8, node: u32, class: DriveClass, zones: Option<Zones>) -> Command {
    Command::AddDrive(NewDrive {
        uuid: DriveUuid([id; 16]),
        name: format!("zoned-{id}"),
        home: DriveHome::Node(NodeId(node)),
        class,
        indirection_unit: Default::default(),
        zones,
        start_mib: 1,
        end_mib: 1 + 100 * 1024,
        registrants_max: 16,
    })
}

fn create_pool(name: &str, classes: &[DriveClass]) -> Command {
    Command::CreatePool(NewPool {
        name: name.into(),
        geometry: geometry(2, 1),
        domain: DomainLevel::Node,
        classes: classes.iter().copied().collect(),
    })
}

fn create_volume(number: u8) -> Command {
    Command::CreateVolume(NewVolume {
        pool: ZONED,
        uuid: [number; 16],
        ..new_volume(&format!("v{number}"))
    })
}

fn set_fast_pool(pool: Option<PoolId>) -> Command {
    let fast_pool = pool.map(|pool| FastPool {
        pool,
        may_be_weaker: false,
    });
    TierCommand::SetFastPool {
        pool: ZONED,
        fast_pool,
    }
    .into()
}

struct Cluster(Checked);

impl Cluster {
    /// Returns three nodes, each with a drive of the default pool and one of a zoned pool.
    fn new() -> Self {
        let mut cluster = Checked::cluster(3, 8192, geometry(2, 1));
        for node in 1..=3 {
            cluster.accept(add_drive(10 + node as u8, node, DriveClass::Zoned, Some(ZONES)));
        }
        cluster.register(IncarnationId(1));
        cluster.accept(create_pool("zoned", &[DriveClass::Zoned]));
        Self(cluster)
    }

    fn add_fast_pool(&mut self) {
        let classes = BTreeSet::from([DriveClass::Tlc]);
        self.0
            .accept(TierCommand::SetClasses { pool: FAST, classes }.into());
        self.0.accept(set_fast_pool(Some(FAST)));
    }

    /// Returns a cluster that serves one zoned volume, and the band of its root.
    fn serving() -> (Self, Band) {
        let mut cluster = Self::new();
        cluster.add_fast_pool();
        cluster.0.accept(create_volume(1));
        cluster.0.begin(VolumeId(1), 1).unwrap();
        let band = cluster.grant(Tier::Fast).unwrap();
        cluster.0.accept(Command::FinishTakeover {
            update: cluster.0.root(VolumeId(1), band.id, &[]),
            recovered: None,
            ended_at: weft_proto::id::StripeNumber(0),
        });
        (cluster, band)
    }

    fn grant(&mut self, tier: Tier) -> Result<Band, Refusal> {
        let state = &self.0.state;
        let request = BandRequest {
            volume: VolumeId(1),
            epoch: state.map.volumes[&VolumeId(1)].epoch,
            request: 1000 + state.next.band,
            purpose: BandPurpose::User,
            tier,
            chunk_size: ChunkSize::Mib1,
            count: 1,
            patient: true,
        };
        match self.0.accept(propose_bands(state, &request)?) {
            Reply::Bands(mut bands) => Ok(bands.remove(0)),
            reply => panic!("{reply:?}"),
        }
    }

    fn expect_refusal(&mut self, command: Command, text: &str) {
        let refusal = self.0.refuse(command).to_string();
        weft_message::assert_says!(refusal, text);
    }
}

#[test]
fn what_cannot_work_on_zones_is_refused_with_the_way_out() {
    let mut cluster = Cluster::new();
    let map = &cluster.0.state.map;
    assert!(map.zoned_drives().all(|(drive, _)| !map.pools[&FAST].uses(drive)));
    for other in [DriveClass::Tlc, DriveClass::Qlc, DriveClass::Hdd] {
        cluster.expect_refusal(
            create_pool("mixed", &[DriveClass::Zoned, other]),
            "`--class zoned` alone",
        );
    }
    let small = Zones {
        chunk_size: ChunkSize::Mib8,
        ..ZONES
    };
    cluster.expect_refusal(add_drive(20, 1, DriveClass::Zoned, Some(small)), "need the same");
    cluster.expect_refusal(add_drive(20, 1, DriveClass::Zoned, None), "has no zones");
    cluster.expect_refusal(create_volume(1), "`weft pool set zoned --fast-pool NAME`");
    cluster.add_fast_pool();
    cluster.0.accept(create_volume(1));
    cluster.0.accept(create_volume(2));
    cluster.expect_refusal(
        create_volume(3),
        "3 volumes need 18 open zones, and the drives allow them 12",
    );
    cluster.expect_refusal(set_fast_pool(None), "without a fast pool");
    let classes = BTreeSet::from([DriveClass::Qlc]);
    cluster.expect_refusal(
        TierCommand::SetClasses { pool: ZONED, classes }.into(),
        "to or from zoned drives",
    );
    let volume = cluster.0.volume("other");
    cluster.expect_refusal(
        TierCommand::MoveVolume {
            volume,
            pool: ZONED,
            geometry: None,
        }
        .into(),
        "takes no further volume",
    );
}

#[test]
fn open_zones_are_granted_like_space_until_a_root_covers_or_frees_their_bands() {
    let (mut cluster, root) = Cluster::serving();
    let bands = Vec::from_iter((0..5).map(|_| cluster.grant(Tier::Capacity).unwrap()));
    assert!(
        bands
            .iter()
            .all(|band| band.chunk_size == ChunkSize::Gib1 && band.geometry == geometry(2, 1))
    );
    assert!(matches!(
        cluster.grant(Tier::Capacity),
        Err(Refusal::AwaitsZones(_))
    ));
    let mut update = cluster.0.root(VolumeId(1), root.id, &[bands[0].id]);
    update.coverage = Coverage {
        bands: [(bands[1].id, 0)].into(),
        earlier_epochs: true,
    };
    cluster.0.accept(Command::PublishRoot { update });
    assert!((0..2).all(|_| cluster.grant(Tier::Capacity).is_ok()));
    assert!(matches!(
        cluster.grant(Tier::Capacity),
        Err(Refusal::AwaitsZones(_))
    ));
}

#[test]
fn scan_sets_and_deallocations_have_whole_chunks_of_a_gibibyte() {
    let (mut cluster, root) = Cluster::serving();
    let drive = DriveId(4);
    let Reply::ScanSet(set) = cluster.0.accept(
        ScanSetCommand::Prepare {
            drive,
            spare_mib: 256,
        }
        .into(),
    ) else {
        panic!("a set is prepared");
    };
    assert_eq!(set.ranges, std::iter::once(1..1 + 8 * 1024).collect());
    cluster.0.accept(
        ScanSetCommand::Confirm {
            drive,
            number: set.number,
        }
        .into(),
    );
    let band = cluster.grant(Tier::Capacity).unwrap();
    let chunk = *band.columns.iter().find(|chunk| chunk.drive == drive).unwrap();
    let begin = || {
        Command::Drive(DriveCommand::BeginDeallocation {
            drive,
            by: IncarnationId(1),
            max_mib: 64,
        })
    };
    cluster.0.accept(begin());
    let update = cluster.0.root(VolumeId(1), root.id, &[band.id]);
    cluster.0.accept(Command::PublishRoot { update });
    let mut taken = Vec::new();
    for _ in 0..6 {
        if let Reply::Deallocation(batch) = cluster.0.accept(begin()) {
            taken.extend(batch.chunks.iter().map(|(listed, size)| (listed.chunk, *size)));
        }
    }
    assert!(taken.contains(&(chunk, ChunkSize::Gib1)), "{taken:?}");
}
