//! What a derived volume inherits, and what a choice overrides.

use weft_proto::band::Geometry;
use weft_proto::compression::Compression;

use super::{Derivation, VolumeOptions};
use crate::Level;
use crate::shares::SHARE_BYTES_MIN;

fn all_set() -> VolumeOptions {
    VolumeOptions {
        size_bytes: Some(SHARE_BYTES_MIN),
        pool: Some("scratch".into()),
        geometry: Some(Geometry { k: 2, m: 0 }),
        no_redundancy: true,
        block_bytes: Some(512),
        encrypt: true,
        compression: Some(Compression::Lz4),
        labels: [("tier".into(), "gold".into())].into(),
        filters: vec!["audit".parse().unwrap()],
        no_flatten: Some(true),
        guarantee: Some(true),
        room: Some("east".into()),
        is_share: true,
    }
}

#[test]
fn a_clone_keeps_its_place_and_a_restore_its_labels() {
    let unset = VolumeOptions::default();
    let clone = VolumeOptions {
        labels: unset.labels,
        no_flatten: None,
        guarantee: None,
        ..all_set()
    };
    assert_eq!(all_set().inherited(Derivation::Clone), clone);
    let moved = VolumeOptions {
        pool: None,
        geometry: None,
        no_redundancy: false,
        ..all_set()
    };
    assert_eq!(all_set().inherited(Derivation::Move), moved);
    let restored = VolumeOptions {
        no_flatten: None,
        guarantee: None,
        room: None,
        ..moved
    };
    assert_eq!(all_set().inherited(Derivation::Restore), restored);
}

#[test]
fn another_pool_brings_its_own_erasure_code() {
    let in_pool = |pool: &str| {
        let mut options = all_set();
        options.overlay(&VolumeOptions {
            pool: Some(pool.into()),
            ..VolumeOptions::default()
        });
        options.check().unwrap();
        options.geometry
    };
    assert_eq!(in_pool("scratch"), all_set().geometry);
    assert_eq!(in_pool("other"), None);
}

#[test]
fn each_parameter_sets_an_option_of_its_level() {
    for parameter in VolumeOptions::PARAMETERS {
        let mut options = VolumeOptions::default();
        weft_message::assert_says!(options.set(parameter, "?").unwrap().unwrap_err(), "`?`");
        assert_eq!(options.stored().level(), Level::INITIAL);
        options.set(parameter, "True").unwrap().unwrap();
        assert!(options.stored().level() >= Level::PROTECTION, "{parameter}");
        assert_eq!(VolumeOptions::from(&options.stored()), options);
    }
    assert_eq!(VolumeOptions::default().set("other", "true"), None);
}
