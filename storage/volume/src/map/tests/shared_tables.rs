//! Roots of version 5, which share table blocks.

use weft_buffer::Bytes;
use weft_proto::id::BandId;

use super::bytes::example_root;
use super::memory::{MAP_BANDS, MemoryStore, run};
use super::model::IDENTITY;
use crate::map::address::{PageId, TABLE_LEVEL};
use crate::map::block::crc32c;
use crate::map::{MapError, MapSettings, PageMap, Root, RootBandState, RootHead};
use crate::testing::rng::Rng;

/// A root's block and its table block, written from `docs/format/checkpoint.md`.
const FIXTURE: &[u8] = include_bytes!("../../../../../testing/fixtures/level-9/root-5.bin");

fn load(payload: &[u8], store: &std::rc::Rc<MemoryStore>) -> Result<Root, MapError> {
    run(RootHead::read(payload, Some(IDENTITY))?.load(&*store.handle()))
}

fn store_of_fixture() -> std::rc::Rc<MemoryStore> {
    let store = MemoryStore::new(10);
    let table = PageId {
        run: 8,
        level: TABLE_LEVEL,
        position: 0,
    };
    store.put(table.lba(), None, Bytes::from(FIXTURE[4096..].to_vec()));
    store
}

fn with_record(record: Vec<u8>) -> Root {
    Root {
        extensions: [(Root::VOLUME_RECORD, record)].into(),
        ..example_root()
    }
}

#[test]
fn the_fixture_of_version_5_opens() {
    let root = load(&FIXTURE[..4096], &store_of_fixture());
    assert_eq!(root, Ok(with_record(b"{}".to_vec())));
}

#[test]
fn damaged_pieces_with_right_checksums_never_give_another_root() {
    let store = store_of_fixture();
    let inline_end = 144 + usize::from(u16::from_le_bytes([FIXTURE[104], FIXTURE[105]]));
    // The pieces follow one child and two empty tables.
    for bit in (144 + 45 + 8) * 8..inline_end * 8 {
        let mut payload = FIXTURE[..4096].to_vec();
        payload[bit / 8] ^= 1 << (bit % 8);
        let crc = crc32c(&payload[144..inline_end]);
        payload[108..112].copy_from_slice(&crc.to_le_bytes());
        let crc = crc32c(&payload[..140]);
        payload[140..144].copy_from_slice(&crc.to_le_bytes());
        if let Ok(root) = load(&payload, &store) {
            assert_eq!(root, with_record(b"{}".to_vec()), "bit {bit}");
        }
    }
}

#[test]
fn a_root_writes_what_has_changed_until_its_band_is_sealed() {
    const ROUNDS: u64 = 200;
    let store = MemoryStore::new(10_000);
    let map = PageMap::new(IDENTITY, store.handle(), MapSettings::default());
    let mut rng = Rng::new(1);
    let entry = |rng: &mut Rng| {
        let uuid = rng.next_u64().to_be_bytes();
        format!("{{{uuid:?},{}}}", "common ".repeat(24))
    };
    let mut entries = Vec::from_iter((0..1000).map(|_| entry(&mut rng)));
    let mut tables = None;
    let mut write = |entries: &[String], state| {
        let mut root = with_record(entries.concat().into_bytes());
        (root.bands[0].band.id, root.bands[0].state) = (BandId(MAP_BANDS), state);
        let before = store.blocks.borrow().len();
        let payload;
        (payload, tables) = run(root.clone().write_shared(&map, tables.take())).unwrap();
        let read = load(&payload.concat(), &store).unwrap();
        root.map.run_next = map.next_run_number();
        assert!(read == root);
        store.blocks.borrow().len() - before + payload.len()
    };
    assert!(write(&entries, RootBandState::Open) > 50);
    let mut written = 0;
    for _ in 0..ROUNDS {
        entries.push(entry(&mut rng));
        entries.remove(rng.next_u64() as usize % entries.len());
        written += write(&entries, RootBandState::Open) as u64;
    }
    assert!(written < 3 * ROUNDS, "{written} blocks");
    assert!(write(&entries, RootBandState::Sealed) > 50);
}
