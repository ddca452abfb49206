//! `--filter heatmap[:region-mib=N]` counts the blocks that hosts read and write in each region of a volume.
//! `weft filter show VOLUME` prints the hottest regions.

use std::cell::RefCell;
use std::collections::BTreeMap;

use weft_filter::{Access, BLOCK_BYTES, Factory, Filter, Operation, Setup, Verdict};

/// Pass it to `weft_node::main_with_filters`.
pub const HEATMAP: Factory = Factory::new("heatmap", 1, create);

const BLOCKS_PER_MIB: u64 = (1 << 20) / BLOCK_BYTES as u64;

/// With more regions in use, their size doubles. So memory is bounded for any volume.
const REGIONS_MAX: usize = 4096;

const REGIONS_SHOWN: usize = 16;

#[derive(Clone, Copy, Default)]
struct Counts {
    read: u64,
    written: u64,
}

struct Regions {
    mib: u64,
    counts: BTreeMap<u64, Counts>,
}

struct Heatmap(RefCell<Regions>);

fn create(setup: &Setup) -> Result<Box<dyn Filter>, String> {
    setup.expect_only(&["region-mib"])?;
    let mib = setup.get("region-mib")?.unwrap_or(64);
    if !(1..=1 << 20).contains(&mib) {
        return Err(format!("region-mib={mib}: use 1 to 1048576"));
    }
    let counts = BTreeMap::new();
    Ok(Box::new(Heatmap(RefCell::new(Regions { mib, counts }))))
}

impl Regions {
    fn count(&mut self, access: &Access) {
        let region_blocks = self.mib * BLOCKS_PER_MIB;
        let end = access.first_block + access.blocks;
        for region in access.first_block / region_blocks..end.div_ceil(region_blocks) {
            let blocks =
                end.min((region + 1) * region_blocks) - access.first_block.max(region * region_blocks);
            let counts = self.counts.entry(region).or_default();
            match access.operation {
                Operation::Read => counts.read += blocks,
                _ => counts.written += blocks,
            }
        }
        while self.counts.len() > REGIONS_MAX {
            self.double();
        }
    }

    fn double(&mut self) {
        self.mib *= 2;
        for (region, counts) in std::mem::take(&mut self.counts) {
            let merged = self.counts.entry(region / 2).or_default();
            merged.read += counts.read;
            merged.written += counts.written;
        }
    }
}

impl Filter for Heatmap {
    fn admit(&self, access: &Access) -> Verdict {
        // Backups and discards would heat every region.
        if !access.is_of_snapshot && access.operation != Operation::Zero {
            self.0.borrow_mut().count(access);
        }
        Verdict::Allow
    }

    fn status(&self) -> Vec<(String, String)> {
        let Regions { mib, counts } = &*self.0.borrow();
        let mut hottest = Vec::from_iter(counts);
        hottest.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.read + counts.written));
        let line = |(region, counts): (&u64, &Counts)| {
            (
                format!("{} to {} MiB", region * mib, (region + 1) * mib),
                format!("{} blocks read, {} written", counts.read, counts.written),
            )
        };
        hottest.into_iter().take(REGIONS_SHOWN).map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_conforms() {
        weft_filter::conformance(&HEATMAP, &[("region-mib", "1")]);
    }

    #[test]
    fn no_block_is_lost_when_regions_merge() {
        let filter = create(&Setup::new("v", [("region-mib", "1")])).unwrap();
        filter.admit(&Access::new(Operation::Write, 250, 10));
        assert_eq!(filter.status()[0].1, "0 blocks read, 6 written");
        for region in 0..=REGIONS_MAX as u64 {
            filter.admit(&Access::new(Operation::Read, region * BLOCKS_PER_MIB, 1));
        }
        let (region, counts) = &filter.status()[0];
        assert_eq!(
            format!("{region}: {counts}"),
            "0 to 2 MiB: 2 blocks read, 10 written"
        );
    }
}
