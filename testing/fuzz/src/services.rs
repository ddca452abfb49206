//! The layers of a root, a compressed block, and the text of a key file.

use weft_encryption::{ClusterKey, VolumeKey};
use weft_proto::compression::Compression;
use weft_state::services::WrappedKey;
use weft_volume::format::compressed::{compress, expand};
use weft_volume::map::LayerTable;

/// The first byte is the root's number of runs. What parses is written and read again to the same, and no wrapped key
/// that was made without the cluster key unwraps.
pub fn run(data: &[u8]) {
    if let Some((runs, section)) = data.split_first()
        && let Ok(table) = LayerTable::parse(section, usize::from(*runs))
        && let Some(again) = table.encode()
    {
        assert_eq!(LayerTable::parse(&again, usize::from(*runs)), Ok(table));
    }
    let mut block = [0; 4096];
    if !expand(data, &mut block) {
        block.iter_mut().zip(data).for_each(|(to, from)| *to = *from);
    }
    for stored in Compression::ALL
        .iter()
        .filter_map(|codec| compress(*codec, &block))
    {
        let mut again = [0; 4096];
        assert!(expand(&stored, &mut again) && again == block);
    }
    if let Ok(keys) = ClusterKey::parse_all(data) {
        let wrapped = keys[0].wrap(&VolumeKey::from_bytes([1; 32]), [2; 16]);
        assert!(keys[0].unwrap(&wrapped, [2; 16]).is_ok());
    }
    let guessed = WrappedKey {
        cluster_key: String::new(),
        wrapped: String::from_utf8_lossy(data).into_owned(),
    };
    assert!(
        ClusterKey::from_bytes(&[3; 32])
            .unwrap(&guessed, [2; 16])
            .is_err()
    );
}

/// A table with 64 bits for each value (`docs/format/checkpoint.md`).
fn table<const N: usize>(rows: &[[u64; N]]) -> Vec<u8> {
    let values = rows.iter().flatten().flat_map(|value| value.to_le_bytes());
    let head = [&(rows.len() as u32).to_le_bytes()[..], &vec![0; N * 8], &[64; N]].concat();
    head.into_iter().chain(values).collect()
}

/// A snapshot below a top layer, keys in each notation, and a block of each codec.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let section = [
        table(&[[1, 0, 0]]),
        table(&[[1, 0, 7, 1, 2], [2, 1, 0, 0, 1]]),
        table(&[[0, 0, 1], [3, 40, 2]]),
    ]
    .concat();
    assert!(LayerTable::parse(&section, 3).is_ok());
    let text = format!("# keys\n{}\n{}=\n", "5a".repeat(32), "A".repeat(43));
    let block: Vec<u8> = text.bytes().cycle().take(4096).collect();
    let compressed = Compression::ALL.map(|codec| compress(codec, &block).map(|bytes| bytes.to_vec()));
    let mut seeds = vec![[&[3], &section[..]].concat(), text.into_bytes(), vec![0x80; 32]];
    seeds.extend(compressed.into_iter().flatten());
    seeds
}
