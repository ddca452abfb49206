//! Changed-block tracking, used as a backup tool uses it.

use tonic::{Code, Streaming};
use weft_client::{ByteRange, Client};
use weft_csi::proto::snapshot_metadata_client::SnapshotMetadataClient;
use weft_csi::proto::{AllocatedBlocksRequest, BlockList, BlockRange, ChangedBlocksRequest};
use weft_proto::units::{Lba, LbaRange};

use super::{Driver, code, new_volume};
use crate::common::{self, HOSTNQN, attach, chunk_start, connect, folder, on_host, run, write_chunk};

const RANGES_MAX: i32 = 7;

async fn read(client: &Client, name: &str) -> Vec<u8> {
    let contents = client.contents(name).await.unwrap();
    let mut image = Vec::new();
    for offset in (0..contents.size_bytes()).step_by(1 << 20) {
        let length = 1 << 20;
        image.extend(contents.read(ByteRange { offset, length }).await.unwrap());
    }
    image
}

/// Checks the specification's rules for a stream, and returns the volume's size and the ranges.
async fn collect(mut lists: Streaming<BlockList>) -> (usize, Vec<BlockRange>) {
    let mut size = None;
    let mut ranges: Vec<BlockRange> = Vec::new();
    while let Some(list) = lists.message().await.unwrap() {
        assert_eq!(
            *size.get_or_insert(list.volume_capacity_bytes),
            list.volume_capacity_bytes
        );
        assert!(list.block_metadata_type == 2 && list.block_metadata.len() <= RANGES_MAX as usize);
        for range in list.block_metadata {
            let end = ranges.last().map_or(0, |last| last.byte_offset + last.size_bytes);
            assert!(range.byte_offset >= end && range.size_bytes > 0);
            ranges.push(range);
        }
    }
    (size.unwrap() as usize, ranges)
}

/// Copies the listed ranges of `snapshot` into `copy`, expects both to be equal, and returns the number of bytes copied.
async fn update(client: &Client, copy: &mut Vec<u8>, snapshot: &str, lists: Streaming<BlockList>) -> usize {
    let source = read(client, snapshot).await;
    let (size, ranges) = collect(lists).await;
    copy.resize(size, 0);
    for range in &ranges {
        let bytes = range.byte_offset as usize..(range.byte_offset + range.size_bytes) as usize;
        copy[bytes.clone()].copy_from_slice(&source[bytes]);
    }
    assert!(*copy == source, "the copy differs from {snapshot}");
    ranges.iter().map(|range| range.size_bytes as usize).sum()
}

#[test]
fn a_copy_that_is_made_from_the_listed_ranges_equals_the_snapshot() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 512);
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        let client = Client::new(agents.control_addresses()).unwrap();
        let service = || SnapshotMetadataClient::new(driver.channel.clone());
        let allocated = async |id: &str, starting_offset| {
            let request = AllocatedBlocksRequest {
                snapshot_id: id.into(),
                starting_offset,
                max_results: RANGES_MAX,
            };
            service()
                .get_metadata_allocated(request)
                .await
                .map(tonic::Response::into_inner)
        };
        let changed = async |base: &str, target: &str| {
            let request = ChangedBlocksRequest {
                base_snapshot_id: base.into(),
                target_snapshot_id: target.into(),
                starting_offset: 0,
                max_results: RANGES_MAX,
            };
            service()
                .get_metadata_delta(request)
                .await
                .map(tonic::Response::into_inner)
        };
        driver
            .controller()
            .create_volume(new_volume("v", 8, ""))
            .await
            .unwrap();
        assert_eq!(driver.snapshot("v", "empty").await, Code::Ok);
        assert_eq!(
            collect(allocated("v@empty", 0).await.unwrap()).await,
            (8 << 20, Vec::new())
        );

        let device = connect(&agents, &attach(&agents, "v")).await;
        for chunk in (0..40).step_by(2) {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
        assert_eq!(driver.snapshot("v", "first").await, Code::Ok);
        let mut copy = Vec::new();
        let all = update(
            &client,
            &mut copy,
            "v@first",
            allocated("v@first", 0).await.unwrap(),
        )
        .await;
        assert_eq!(all as u64, 20 * chunk_start(1).0 * 4096);
        let (_, resumed) = collect(allocated("v@first", 5000).await.unwrap()).await;
        assert_eq!((resumed[0].byte_offset, resumed.len()), (5000, 20));

        write_chunk(&device, 3, 2).await.unwrap();
        let trimmed = LbaRange {
            start: Lba(1),
            count: 2,
        };
        device.deallocate(vec![trimmed]).await.unwrap();
        run(&agents, "volume resize v --size 16MiB");
        assert_eq!(driver.snapshot("v", "second").await, Code::Ok);
        let bytes = update(
            &client,
            &mut copy,
            "v@second",
            changed("v@first", "v@second").await.unwrap(),
        )
        .await;
        assert_eq!(bytes, all / 20 + 8192);

        // After a revert the base is no ancestor of the target.
        run(&agents, &format!("volume detach v --host {HOSTNQN}"));
        run(&agents, "snapshot revert v@first");
        assert_eq!(driver.snapshot("v", "third").await, Code::Ok);
        update(
            &client,
            &mut copy,
            "v@third",
            changed("v@second", "v@third").await.unwrap(),
        )
        .await;

        // A clone has inherited blocks, and its snapshots outlive its claim.
        driver
            .controller()
            .create_volume(new_volume("clone", 16, "v@second"))
            .await
            .unwrap();
        assert_eq!(driver.snapshot("clone", "fourth").await, Code::Ok);
        assert_eq!(driver.delete("clone").await, Code::Ok);
        let lists = allocated("clone@fourth", 0).await.unwrap();
        update(&client, &mut Vec::new(), "clone.csi-deleted@fourth", lists).await;

        assert_eq!(
            code(changed("v@first", "clone@fourth").await),
            Code::InvalidArgument
        );
        assert_eq!(code(changed("", "v@first").await), Code::InvalidArgument);
        assert_eq!(code(changed("v@none", "v@first").await), Code::NotFound);
        assert_eq!(code(allocated("v@first", -1).await), Code::OutOfRange);
        assert_eq!(code(allocated("v@first", (8 << 20) + 1).await), Code::OutOfRange);
        assert_eq!(collect(allocated("v@first", 8 << 20).await.unwrap()).await.1, []);
    });
}
