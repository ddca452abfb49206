//! Bands with several columns in one failure domain.

use std::collections::{BTreeMap, BTreeSet};

use weft_placement::{
    DomainLevel, Drive, DriveClass, FreeChunks, Home, Policy, Request, Topology, column_space, depth_mib,
    propose, propose_replacement,
};
use weft_proto::band::{ChunkSize, Geometry};
use weft_proto::id::{DriveId, NodeId};

/// Drive 21 is the second drive of the second server.
fn topology(servers: &[&[u64]]) -> Topology {
    Topology::new((1..).zip(servers).flat_map(|(node, drives)| {
        (0..).zip(*drives).map(move |(index, mib)| Drive {
            id: DriveId(node * 10 + index),
            home: Home::Node(NodeId(node)),
            rack: None,
            class: DriveClass::Tlc,
            free_chunks: FreeChunks::unfragmented(*mib),
            in_service: true,
            registered: true,
            registrants: 1,
            registrants_max: 8,
        })
    }))
}

fn request(k_min: u8, seed: u64) -> Request {
    Request {
        geometry: Geometry { k: 4, m: 2 },
        k_min,
        chunk_size: ChunkSize::Mib1,
        count: 1000,
        policy: Policy {
            level: DomainLevel::Node,
            shards_per_domain: 2,
            classes: [DriveClass::Tlc].into(),
        },
        excluded: BTreeSet::new(),
        registered_only: true,
        seed,
    }
}

#[test]
fn the_parts_of_a_domain_hold_what_its_drives_hold_at_every_depth() {
    for code in 0..6u64.pow(5) {
        let drives = [0, 1, 2, 3, 4].map(|digit| code / 6u64.pow(digit) % 6);
        for shards in 1..=4 {
            let parts = column_space(drives, shards);
            for depth in 0..=26 {
                let held = |space: &[u64]| space.iter().map(|mib| depth.min(*mib)).sum::<u64>();
                assert_eq!(
                    held(&parts),
                    held(&drives).min(u64::from(shards) * depth),
                    "{drives:?} as {parts:?}"
                );
            }
        }
    }
}

#[test]
fn unequal_drives_are_filled_to_the_computed_depth_within_the_limit() {
    let shapes: [(&[&[u64]], u64); 3] = [
        (&[&[50; 4], &[100; 2], &[100, 60, 40]], 100),
        (&[&[500, 10, 20], &[100; 2], &[100; 2]], 30),
        (&[&[60; 4], &[60; 2], &[60; 2], &[60; 2]], 90),
    ];
    for (servers, depth) in shapes {
        let parts = servers
            .iter()
            .flat_map(|drives| column_space(drives.iter().copied(), 2));
        assert_eq!(depth_mib(parts, 6), depth);
        for seed in 0..20 {
            let bands = propose(&topology(servers), &request(4, seed)).unwrap();
            assert_eq!(bands.len() as u64, depth, "{servers:?}, seed {seed}");
            for band in bands {
                let mut by_server = BTreeMap::new();
                for drive in BTreeSet::from_iter(&band.drives) {
                    *by_server.entry(drive.0 / 10).or_insert(0) += 1;
                }
                assert_eq!(by_server.values().sum::<u8>(), 6);
                assert_eq!(by_server.values().max(), Some(&2));
            }
        }
    }
}

#[test]
fn bands_get_narrower_on_two_servers_and_are_refused_on_one() {
    let band = &propose(&topology(&[&[9; 4], &[9; 4]]), &request(1, 0)).unwrap()[0];
    assert_eq!(band.geometry, Geometry { k: 2, m: 2 });
    assert_eq!(band.survivable.nodes, 1);
    assert!(propose(&topology(&[&[9; 8]]), &request(1, 0)).is_err());
}

#[test]
fn a_replacement_takes_the_spare_drive_of_the_server_that_lost_one() {
    let topology = topology(&[&[90; 4], &[90; 4], &[90, 90, 1]]);
    let others = [10, 11, 20, 21, 30].map(DriveId);
    for seed in 0..20 {
        let mut request = request(1, seed);
        request.excluded.insert(DriveId(31));
        assert_eq!(propose_replacement(&topology, &request, &others), Ok(DriveId(32)));
        request.excluded.insert(DriveId(32));
        assert!(propose_replacement(&topology, &request, &others).is_err());
    }
}
