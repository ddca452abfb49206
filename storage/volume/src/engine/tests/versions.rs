//! Stripe headers that a newer release wrote before a rollback.

use std::time::Duration;

use weft_proto::band::{Band, ChunkAddress, ChunkSize};

use super::*;
use crate::engine::compaction;
use crate::settings::GarbageMax;
use crate::testing::monitor::assert_clean;

const FUTURE_VERSION: u8 = 5;

/// A header block on a drive, with the bytes that the engine wrote.
struct Header {
    drive: DriveId,
    block: u64,
    bytes: Bytes,
}

impl Header {
    fn stripe(&self) -> u64 {
        u64::from_le_bytes(self.bytes[64..72].try_into().unwrap())
    }

    /// Returns the header as a release with header version `version` would sign it (`docs/format/stripe.md`).
    fn in_version(&self, version: u8) -> Vec<u8> {
        let key = identity().key.0;
        let mut bytes = self.bytes.to_vec();
        bytes[8] = version;
        let tag = blake3::keyed_hash(&key, &bytes[..128]);
        bytes[128..144].copy_from_slice(&tag.as_bytes()[..16]);
        let tag = blake3::keyed_hash(&key, &bytes[128..160]);
        bytes[160..176].copy_from_slice(&tag.as_bytes()[..16]);
        bytes
    }
}

impl Fixture {
    fn headers_in_chunk(&self, chunk: ChunkAddress) -> Vec<Header> {
        let drive = self.world.drive(chunk.drive);
        let first = u64::from(chunk.offset_mib) * 256;
        let blocks = (first..first + 256).map(|block| Header {
            drive: chunk.drive,
            block,
            bytes: drive.peek(block),
        });
        blocks
            .filter(|header| header.bytes.starts_with(b"WEFTSTRP"))
            .collect()
    }

    fn headers_in(&self, bands: &[Band]) -> Vec<Header> {
        let chunks = bands.iter().flat_map(|band| &band.columns);
        chunks.flat_map(|chunk| self.headers_in_chunk(*chunk)).collect()
    }

    /// Returns the headers of the last stripe that was written.
    fn last_headers(&self) -> Vec<Header> {
        let mut headers = self.headers_in(&self.world.bands_of(VOLUME));
        let last = headers.iter().map(Header::stripe).max().expect("a stripe");
        headers.retain(|header| header.stripe() == last);
        headers
    }

    /// Replaces each of `headers` on its drive by `bytes(header)`.
    fn replace(&self, headers: &[Header], bytes: impl Fn(&Header) -> Vec<u8>) {
        for header in headers {
            let drive = self.world.drive(header.drive);
            let (old, new) = (drive.peek(header.block), bytes(header));
            for bit in (0..8 * BLOCK_BYTES).filter(|bit| (old[bit / 8] ^ new[bit / 8]) >> (bit % 8) & 1 == 1)
            {
                drive.flip_bit(header.block, bit);
            }
            assert_eq!(drive.peek(header.block), new);
        }
    }

    /// Returns the bytes written to all drives and the volume's bands, once background work has had time to run.
    fn footprint(&self) -> (u64, Vec<Band>) {
        self.world.run_for(Duration::from_secs(2)).unwrap();
        let written = self
            .world
            .all_drives()
            .iter()
            .map(|drive| drive.bytes_written())
            .sum();
        (written, self.world.bands_of(VOLUME))
    }

    /// Checks that `error` names the version and the way out, and that the engine has changed nothing since `before`.
    /// Then restores `headers`, which stands for running the newer release again, and checks every block.
    fn check_refused(mut self, error: &VolumeError, before: &(u64, Vec<Band>), headers: &[Header]) {
        assert!(
            matches!(error, VolumeError::UnknownStripeVersion { version: 5, .. }),
            "{error:?}"
        );
        let text = error.to_string();
        assert!(
            text.contains("version 5") && text.contains("run the newer release again"),
            "{text}"
        );
        assert_eq!(self.footprint(), *before);
        self.replace(headers, |header| header.bytes.to_vec());
        self.fail_over();
        self.check_all();
        assert_clean(&self.world);
    }
}

fn fixture() -> Fixture {
    let settings = Settings {
        chunk_size_max: ChunkSize::Mib1,
        garbage_max: GarbageMax::always(1.0),
        ..small()
    };
    let mut fixture = Fixture::with(4, 64, Geometry { k: 2, m: 1 }, 32 * MIB, settings);
    fixture.write(0, &[1, 2, 3]).unwrap();
    fixture
}

/// Returns a volume with a sealed band of live blocks, and that band.
fn with_sealed_band() -> (Fixture, Band) {
    let mut fixture = fixture();
    fixture.write_all(&(3..700).map(|lba| (lba, lba + 1)).collect::<Vec<_>>());
    fixture.checkpoint();
    let band = fixture.engine.sealed_bands().remove(0);
    (fixture, band)
}

#[test]
fn a_takeover_fails_at_a_stripe_of_an_unknown_version_and_loses_nothing() {
    // All headers of the stripe, or a single one.
    for count in [usize::MAX, 1] {
        let mut fixture = fixture();
        fixture.write(1, &[9]).unwrap();
        let mut headers = fixture.last_headers();
        headers.truncate(count);
        let before = fixture.footprint();
        fixture.replace(&headers, |header| header.in_version(FUTURE_VERSION));
        let error = fixture.try_fail_over().unwrap_err();
        fixture.check_refused(&error, &before, &headers);
    }
}

#[test]
fn a_takeover_ignores_an_unknown_version_with_a_wrong_tag() {
    let mut fixture = fixture();
    fixture.write(1, &[9]).unwrap();
    fixture.replace(&fixture.last_headers(), |header| {
        let mut bytes = header.in_version(FUTURE_VERSION);
        bytes[128] ^= 1;
        bytes
    });
    fixture.fail_over();
    // Without a valid header the last stripe does not exist.
    fixture.model.insert(1, 2);
    fixture.check_all();
}

#[test]
fn a_takeover_fails_at_a_root_stripe_of_an_unknown_version() {
    let mut fixture = fixture();
    fixture.checkpoint();
    let headers = fixture.last_headers();
    let before = fixture.footprint();
    fixture.replace(&headers, |header| header.in_version(FUTURE_VERSION));
    let error = fixture.try_fail_over().unwrap_err();
    assert_eq!(fixture.owner.grant.root.unwrap().stripe.0, headers[0].stripe());
    fixture.check_refused(&error, &before, &headers);
}

#[test]
fn compaction_stops_the_engine_at_an_unknown_version_and_frees_nothing() {
    let (mut fixture, band) = with_sealed_band();
    let headers = fixture.headers_in(std::slice::from_ref(&band));
    let before = fixture.footprint();
    fixture.replace(&headers, |header| header.in_version(FUTURE_VERSION));
    let core = Rc::clone(&fixture.engine.0);
    let relocated = fixture.run(async move {
        compaction::relocate_band(&core, &core.band(band.id).unwrap(), compaction::Credit::NONE).await
    });
    let error = relocated.unwrap_err();
    assert_eq!(fixture.write(0, &[7]), Err(BlockError::NotReady));
    let engine = fixture.engine.clone();
    assert_eq!(
        fixture.run(async move { engine.checkpoint().await }),
        Err(error.clone())
    );
    fixture.check_refused(&error, &before, &headers);
}

#[test]
fn a_rebuild_stops_the_engine_at_an_unknown_version_and_installs_nothing() {
    let (fixture, band) = with_sealed_band();
    let headers = fixture.headers_in(std::slice::from_ref(&band));
    let before = fixture.footprint();
    fixture.replace(&headers, |header| header.in_version(FUTURE_VERSION));
    let engine = fixture.engine.clone();
    let error = fixture
        .run(async move { engine.rebuild(band.id, 0).await })
        .unwrap_err();
    fixture.check_refused(&error, &before, &headers);
}

#[test]
fn a_rebuilt_header_equals_the_lost_one() {
    let (fixture, band) = with_sealed_band();
    let contents = |chunk| -> Vec<Bytes> {
        fixture
            .headers_in_chunk(chunk)
            .into_iter()
            .map(|header| header.bytes)
            .collect()
    };
    let lost = contents(band.columns[0]);
    assert!(!lost.is_empty());
    fixture.set_health(band.columns[0].drive.0, Health::Dead);
    let (engine, id) = (fixture.engine.clone(), band.id);
    fixture
        .run(async move { engine.rebuild(id, 0).await })
        .expect("rebuilt");
    let bands = fixture.world.bands_of(VOLUME);
    let rebuilt = bands.iter().find(|band| band.id == id).unwrap().columns[0];
    assert_ne!(rebuilt, band.columns[0]);
    assert_eq!(contents(rebuilt), lost);
    fixture.check_all();
}
