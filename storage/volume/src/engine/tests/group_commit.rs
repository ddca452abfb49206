//! Which writes make one stripe, and in which order its shards leave.

use std::time::Duration;

use super::*;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

/// A volume whose host has just had 64 writes acknowledged.
fn after_64_acknowledgements() -> Fixture {
    let mut fixture = Fixture::new(6, 64, GEOMETRY, 16 * MIB);
    let writes: Vec<_> = (0..64).map(|lba| (lba, 1)).collect();
    fixture.write_all(&writes);
    fixture
}

/// The stripes, as (w, d), that come of so many writes at a time with a pause in between.
fn stripes_of(fixture: &Fixture, pieces: &[u64], pause: Duration) -> Vec<(u8, u32)> {
    let before = fixture.engine.stats().stripes;
    let mut writes = Vec::new();
    for piece in pieces {
        for _ in 0..*piece {
            writes.push(fixture.start_write(writes.len() as u64, 2));
        }
        fixture.world.run_for(pause).expect("not stopped");
    }
    let acknowledged = fixture.world.run_until(|| writes.iter().all(Running::is_done));
    acknowledged.expect("not stopped");
    assert!(writes.iter().all(|write| write.take() == Some(Ok(()))));
    let stripes = fixture.engine.stats().stripes.into_iter();
    stripes
        .flat_map(|(shape, count)| (before.get(&shape).copied().unwrap_or(0)..count).map(move |_| shape))
        .collect()
}

#[test]
fn writes_that_come_back_in_pieces_make_one_stripe() {
    let stripes = stripes_of(&after_64_acknowledgements(), &[16; 4], Duration::from_micros(5));
    assert_eq!(stripes, [(4, 16)]);
}

#[test]
fn writes_that_are_slow_to_come_back_are_waited_for_once_and_not_for_long() {
    let fixture = after_64_acknowledgements();
    let stripes = stripes_of(&fixture, &[16, 8, 4], Duration::from_micros(20));
    assert_eq!(stripes, [(4, 1), (4, 2), (4, 4)]);
}

#[test]
fn writes_are_not_waited_for_when_reads_have_come_instead() {
    let fixture = after_64_acknowledgements();
    let read = |start| fixture.engine.read(LbaRange { start, count: 1 });
    let _reads: Vec<_> = (0..60).map(Lba).map(read).collect();
    let stripes = stripes_of(&fixture, &[4, 8], Duration::from_micros(1));
    assert_eq!(stripes, [(4, 1), (4, 2)]);
}

#[test]
fn the_write_of_a_host_that_waits_for_each_leaves_at_once_however_long_the_last_one_was() {
    let mut fixture = Fixture::new(6, 64, GEOMETRY, 16 * MIB);
    fixture.write(0, &[1; 100]).expect("written");
    let (_write, arrived) = (fixture.start_write(0, 2), fixture.world.now());
    let sent = fixture.world.run_until(|| fixture.engine.stats().queued == 0);
    sent.expect("not stopped");
    assert_eq!(fixture.world.now(), arrived);
}

/// The blocks that reach drives of so many writes, if the engine stops as soon as it has formed their stripes. It
/// acknowledges none.
fn sent_at_once(writes: u64) -> u64 {
    let fixture = after_64_acknowledgements();
    let written = || -> u64 {
        let drives = fixture.world.all_drives();
        drives.iter().map(|drive| drive.bytes_written()).sum()
    };
    let before = written();
    let writes: Vec<_> = (0..writes).map(|lba| fixture.start_write(lba, 2)).collect();
    let sent = fixture.world.run_until(|| fixture.engine.stats().queued == 0);
    sent.expect("not stopped");
    fixture.engine.abort();
    let landed = fixture.world.run_for(Duration::from_millis(100));
    landed.expect("not stopped");
    for write in writes {
        assert_eq!(write.take(), Some(Err(BlockError::Unknown)));
    }
    (written() - before) / BLOCK_BYTES as u64
}

#[test]
fn an_engine_that_stops_between_data_and_parity_sends_no_more_and_acknowledges_nothing() {
    assert_eq!(sent_at_once(64), 4 * 17, "data shards alone");
}

#[test]
fn all_shards_of_stripes_that_are_formed_together_leave_together() {
    assert_eq!(sent_at_once(128 + 64), 6 * 33 + 6 * 17);
}
