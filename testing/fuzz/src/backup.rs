//! The objects and the manifests of a backup repository.

use weft_backup::codec::Codec;
use weft_backup::{Manifest, Page};
use weft_encryption::VolumeKey;

const MANIFEST: &str = r#"{"volume":"v","name":"n","volume_uuid":"01010101010101010101010101010101",
"snapshot_uuid":"02020202020202020202020202020202","created_at":1,"snapshot_number":1,"size_bytes":2097152,"block_bytes":512,
"geometry":{"k":2,"m":1},"encrypted":false,"compression":"lz4","parent":null,"since":null,"done_bytes":0,"read_bytes":0,
"added_bytes":0,"pages":[[0,"0303030303030303030303030303030303030303030303030303030303030303"]]}"#;

/// An object decodes to the contents that its name says, or not at all. A page or a manifest that parses round-trips.
pub fn run(data: &[u8]) {
    for codec in [
        Codec::new(None),
        Codec::new(Some(&VolumeKey::from_bytes([1; 32]))),
    ] {
        let decoded = codec.decode(codec.id(MANIFEST.as_bytes()), data.to_vec(), 1 << 20);
        assert!(decoded.is_none_or(|plain| plain == MANIFEST.as_bytes()));
        let again = codec.decode(codec.id(data), codec.encode(data), data.len());
        assert_eq!(again.as_deref(), Some(data));
    }
    // A page with packs has half a MiB, so the input is only its end.
    let padded = [&vec![0; (544 << 10) - data.len().min(64)], data].concat();
    if let Some(page) = Page::parse(&padded) {
        let bytes = page.encode();
        assert_eq!(Page::parse(&bytes).map(|again| again.encode()), Some(bytes));
    }
    if let Some(manifest) = Manifest::parse(data) {
        let json = serde_json::to_vec(&manifest).expect("a manifest is JSON");
        assert_eq!(Manifest::parse(&json), Some(manifest));
    }
}

/// A manifest, and the same as an object.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    assert!(Manifest::parse(MANIFEST.as_bytes()).is_some());
    vec![MANIFEST.into(), Codec::new(None).encode(MANIFEST.as_bytes())]
}
