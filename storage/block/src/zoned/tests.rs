use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::band::{ChunkSize, DriveClass};
use weft_proto::id::{ClusterId, DriveUuid};
use weft_proto::units::MIB;

use super::layout::Chunks;
use super::model::Model;
use super::*;
use crate::label::{self, AuthenticationKey, Label, LabelError, Overwrite};

const GIB: u64 = 1 << 30;
const ROWS: u64 = 256;

fn run<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_time()
        .start_paused(true)
        .build_local(Default::default())
        .unwrap()
        .block_on(test)
}

async fn try_open(model: &Model) -> Result<Arc<ZonedState>, OpenError> {
    model.0.commands_left.set(u64::MAX);
    let zones = model.0.zones.borrow().clone();
    ZonedState::open(model, "model", &zones, Some(model.0.open_max)).await
}

async fn open(model: &Model) -> Device {
    try_open(model).await.unwrap().device(Rc::new(model.clone()))
}

fn block(fill: u64) -> Bytes {
    Bytes::from(fill.to_le_bytes().repeat(BLOCK_BYTES / 8))
}

fn write(device: &Device, start: u64, fills: &[u64]) -> Io<()> {
    device.write(
        Lba(start),
        &Vec::from_iter(fills.iter().map(|fill| block(*fill))),
        Durability::Cached,
    )
}

async fn read(device: &Device, start: u64, count: u64) -> Vec<u64> {
    let bytes = device
        .read(LbaRange {
            start: Lba(start),
            count,
        })
        .await
        .unwrap();
    let fill = |contents: &[u8]| {
        let fill = u64::from_le_bytes(contents[..8].try_into().unwrap());
        assert_eq!(contents, &block(fill)[..]);
        fill
    };
    bytes.chunks(BLOCK_BYTES).map(fill).collect()
}

fn deallocate(device: &Device, start: u64, count: u64) -> Io<()> {
    device.deallocate(vec![LbaRange {
        start: Lba(start),
        count,
    }])
}

#[test]
fn drives_of_real_sizes_get_chunks_of_a_gibibyte_and_waste_little() {
    for (count, capacity, size, unused_percent) in [
        (3688, 1077 * MIB, ChunkSize::Gib1, 4),
        (40_704, 96 * MIB, ChunkSize::Gib1, 3),
        (55_880, 256 * MIB, ChunkSize::Gib1, 0),
        (24, GIB, ChunkSize::Gib1, 8),
        (64, 12 * MIB, ChunkSize::Mib8, 35),
    ] {
        let zones = run(try_open(&Model::new(count, capacity, 14, 0)))
            .unwrap()
            .zones();
        let percent = zones.unused_bytes * 100 / (count * capacity);
        assert_eq!(
            (zones.chunk_size, percent, zones.open_chunks_max),
            (size, unused_percent, 13),
            "{capacity}"
        );
    }
    for (model, text) in [
        (Model::new(64, MIB, 3, 0), "allows 3 open zones"),
        (Model::new(64, MIB / 2, 8, 0), "at least 1 MiB"),
        (Model::new(2, GIB, 8, 0), "leave none"),
    ] {
        let error = run(try_open(&model)).err().unwrap().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn a_read_beyond_the_write_pointer_lets_other_tasks_run() {
    run(async {
        let device = open(&Model::new(40, MIB, 4, 1)).await;
        let other = tokio::task::spawn_local(async {});
        assert_eq!(read(&device, ROWS, 2).await, [0, 0]);
        assert!(other.is_finished());
    });
}

#[test]
fn writes_are_sorted_gaps_are_filled_and_nothing_is_overwritten() {
    run(async {
        let device = open(&Model::new(40, MIB, 4, 1)).await;
        let late = write(&device, ROWS + 2, &[3]);
        tokio::time::sleep(pointers::GAP_WAIT / 2).await;
        write(&device, ROWS, &[1, 2]).await.unwrap();
        late.await.unwrap();
        write(&device, ROWS + 5, &[6]).await.unwrap();
        assert_eq!(
            write(&device, ROWS + 3, &[4]).await,
            Err(BlockError::CapacityExceeded)
        );
        deallocate(&device, 2 * ROWS - 1, 1).await.unwrap();
        assert_eq!(
            write(&device, ROWS + 6, &[7]).await,
            Err(BlockError::CapacityExceeded)
        );
        assert_eq!(read(&device, ROWS, 7).await, [1, 2, 3, 0, 0, 6, 0]);
        deallocate(&device, ROWS, ROWS).await.unwrap();
        // A late finish does not close a chunk that has been reset for its next band.
        deallocate(&device, 2 * ROWS - 1, 1).await.unwrap();
        write(&device, ROWS, &[8]).await.unwrap();
        assert_eq!(read(&device, ROWS, 2).await, [8, 0]);
    });
}

#[test]
fn at_the_limit_of_open_zones_the_one_written_longest_ago_is_finished() {
    run(async {
        let device = open(&Model::new(40, MIB, 4, 2)).await;
        write(&device, 0, &[9]).await.unwrap();
        for (chunk, row) in [(1, 0), (2, 0), (3, 0), (1, 1), (4, 0), (1, 2), (3, 1)] {
            write(&device, chunk * ROWS + row, &[chunk]).await.unwrap();
        }
        assert_eq!(
            write(&device, 2 * ROWS + 1, &[2]).await,
            Err(BlockError::CapacityExceeded)
        );
        assert_eq!(read(&device, 2 * ROWS, 2).await, [2, 0]);
        // A chunk that is being finished makes room, although another is older.
        let finished = deallocate(&device, 4 * ROWS - 1, 1);
        write(&device, 5 * ROWS, &[5]).await.unwrap();
        write(&device, 4 * ROWS + 1, &[4]).await.unwrap();
        finished.await.unwrap();
    });
}

#[test]
fn a_failed_zone_costs_only_its_chunk() {
    run(async {
        let model = Model::new(40, MIB, 4, 3);
        model.0.zones.borrow_mut()[16].condition = Condition::Failed;
        let device = open(&model).await;
        assert!(deallocate(&device, ROWS, ROWS).await.is_err());
        assert_eq!(
            write(&device, ROWS, &[1]).await,
            Err(BlockError::CapacityExceeded)
        );
        write(&device, 2 * ROWS, &[2]).await.unwrap();
    });
}

fn new_label(device: &Device) -> Label {
    Label::new(
        ClusterId([1; 16]),
        AuthenticationKey([2; 32]),
        DriveUuid([3; 16]),
        DriveClass::Qlc,
        device.info().bytes(),
    )
    .unwrap()
}

#[test]
fn another_programs_data_needs_force_and_an_erased_drive_is_empty() {
    run(async {
        let model = Model::new(120, MIB, 4, 4);
        // It has left all the zones open that the drive allows.
        for zone in [20, 21, 50, 119] {
            model
                .write(Lba(zone * ROWS), &[block(7)], Durability::Durable)
                .await
                .unwrap();
        }
        let device = open(&model).await;
        let fresh = new_label(&device);
        assert!(matches!(
            label::format(&device, &fresh, Overwrite::Refused).await,
            Err(LabelError::Foreign)
        ));
        label::format(&device, &fresh, Overwrite::Forced).await.unwrap();
        let device = open(&model).await;
        let found = label::read(&device).await.unwrap();
        assert_eq!(found.label, fresh);
        label::erase(&device, found, drop).await.unwrap();
        assert!(model.0.blocks.borrow().is_empty());
        label::expect_empty(&open(&model).await).await.unwrap();
    });
}

#[test]
fn a_damaged_record_costs_one_write_and_a_damaged_image_none() {
    run(async {
        let model = Model::new(40, MIB, 4, 5);
        let device = open(&model).await;
        for lba in 0..3 {
            write(&device, lba, &[lba + 1]).await.unwrap();
        }
        write(&open(&model).await, 0, &[1]).await.unwrap();
        model.0.blocks.borrow_mut().insert(8 * ROWS + 2, block(99));
        assert_eq!(read(&open(&model).await, 0, 3).await, [1, 2, 3]);
        model.0.blocks.borrow_mut().insert(2, block(99));
        assert_eq!(read(&open(&model).await, 0, 3).await, [1, 0, 3]);
    });
}

#[test]
fn a_stored_record_of_version_1_is_read() {
    let chunks = Chunks {
        size: ChunkSize::Gib1,
        count: 3686,
    };
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testing/fixtures/level-7/zone-log-1.bin"
    );
    let data = [block(0), block(5)].concat();
    let stored = std::fs::read(path).unwrap();
    assert_eq!(stored, log::encode(258, chunks, 3 * BLOCK_BYTES, &data));
    let mut image = vec![1; 2 * MIB as usize];
    log::Record::decode(&stored).unwrap().unwrap().apply(&mut image);
    assert_eq!(image[3 * BLOCK_BYTES..5 * BLOCK_BYTES], data);
    assert_eq!([image[3 * BLOCK_BYTES - 1], image[5 * BLOCK_BYTES]], [1, 1]);
}

/// Hosts of one drive, and what each block may hold after what they have been told.
struct Load {
    model: Model,
    rows: u64,
    allowed: BTreeMap<u64, Vec<u64>>,
    next_rows: [u64; 6],
    fill: u64,
}

impl Load {
    /// Sends writes to the labels and to several chunks at once, in any order. Returns whether the drive is still there.
    async fn round(&mut self, device: &Device) -> bool {
        let chunk = self.model.below(6) as usize;
        let start = ROWS + chunk as u64 * self.rows;
        if self.model.below(3) == 0 {
            let is_reset = deallocate(device, start, self.rows).await.is_ok();
            self.allowed
                .retain(|lba, _| !(start..start + self.rows).contains(lba));
            self.next_rows[chunk] = if is_reset { 0 } else { self.rows };
        }
        let label = [0, device.info().blocks - ROWS][self.model.below(2) as usize];
        let mut ranges = vec![(label + self.model.below(100), 1 + self.model.below(150))];
        for _ in 0..8 {
            let chunk = self.model.below(6) as usize;
            let row = self.next_rows[chunk] + u64::from(self.model.below(10) == 0);
            let count = (1 + self.model.below(100)).min(self.rows.saturating_sub(row));
            self.next_rows[chunk] = row + count;
            let place = self.model.below(ranges.len() as u64 + 1) as usize;
            ranges.insert(place, (ROWS + chunk as u64 * self.rows + row, count));
        }
        let writes = ranges.into_iter().map(|(start, count)| {
            self.fill += 1;
            (
                start..start + count,
                self.fill,
                write(device, start, &vec![self.fill; count as usize]),
            )
        });
        for (lbas, fill, written) in Vec::from_iter(writes) {
            let result = written.await;
            for lba in lbas {
                let allowed = self.allowed.entry(lba).or_insert(vec![0]);
                match result {
                    Ok(()) => *allowed = vec![fill],
                    Err(BlockError::CapacityExceeded) => {}
                    Err(_) => allowed.push(fill),
                }
            }
        }
        self.model.0.commands_left.get() > 0
    }
}

#[test]
fn acknowledged_writes_survive_power_failures_and_none_lies_beside_a_pointer() {
    for seed in 0..12 {
        run(async {
            // In the second shape a chunk of 8 MiB spans three zones.
            let (count, capacity) = [(30, 5 * MIB / 4), (800, 3 * MIB)][seed as usize % 2];
            let model = Model::new(count, capacity, 4 + seed as u32 % 5, seed);
            let rows = try_open(&model).await.unwrap().zones().chunk_size.rows().into();
            let mut load = Load {
                model: model.clone(),
                rows,
                allowed: BTreeMap::new(),
                next_rows: [0; 6],
                fill: 0,
            };
            for _ in 0..5 {
                let device = open(&model).await;
                for (lba, allowed) in &mut load.allowed {
                    let found = read(&device, *lba, 1).await;
                    assert!(
                        allowed.contains(&found[0]),
                        "seed {seed}: {lba} holds {found:?}, not one of {allowed:?}"
                    );
                    *allowed = found;
                }
                model.0.commands_left.set(1 + model.below(400));
                let rounds = async { while load.round(&device).await {} };
                tokio::time::timeout(Duration::from_mins(10), rounds)
                    .await
                    .expect("no write hangs");
            }
        });
    }
}
