//! Drives that have changed under their label: foreign data, growth, and the write mark.

use super::*;
use crate::faulty::{Fault, Faulty, Ops};
use crate::memory::MemoryDrive;

const SIZE: u64 = DRIVE_BYTES_MIN;
const GROWN: u64 = SIZE + 30 * MIB;
const CLUSTER: ClusterId = ClusterId([1; 16]);

/// A drive of `bytes` bytes with the label of a drive of [`SIZE`].
async fn labelled(bytes: u64) -> (Device, Found) {
    let (key, uuid) = (AuthenticationKey([9; 32]), DriveUuid([2; 16]));
    let label = Label::new(CLUSTER, key, uuid, DriveClass::Tlc, SIZE).unwrap();
    let device = MemoryDrive::device(bytes);
    let found = format(&device, &label, Overwrite::Refused).await.unwrap();
    (device, found)
}

async fn patch(device: &Device, offset: u64, bytes: &[u8]) {
    let (start, within) = (offset / 4096 * 4096, offset as usize % 4096);
    let len = (within + bytes.len()).next_multiple_of(4096);
    let mut blocks = read_bytes(device, start, len).await.unwrap().to_vec();
    blocks[within..][..bytes.len()].copy_from_slice(bytes);
    write_bytes(device, start, blocks.into()).await.unwrap();
}

#[tokio::test]
async fn foreign_data_at_either_end_is_overwritten_only_by_force() {
    let text = b"some other product ".repeat(20);
    let late = [&[0; 9000][..], b"data behind a zeroed block"].concat();
    let cases: [(u64, &[u8], &str); 9] = [
        (1080, &[0x53, 0xef], "ext4"),
        // Partitioning tools keep the boot code, and with it the label's magic.
        (510, &[0x55, 0xaa], "partition table"),
        (512, b"LABELONE\x01\0\0\0\0\0\0\0....\x20\0\0\0LVM2 001", "LVM"),
        // These three leave both copies valid.
        (65_600, b"_BHRfS_M", "Btrfs"),
        (SIZE - 512, b"EFI PART", "GPT"),
        (SIZE - 8192, &[0xfc, 0x4e, 0x2b, 0xa9], "RAID"),
        (0, &text, "unknown"),
        (SIZE - MIB, &text, "unknown"),
        (0, &late, "unknown"),
    ];
    for (offset, bytes, format) in cases {
        let (medium, written) = labelled(SIZE).await;
        patch(&medium, offset, bytes).await;
        let (device, faults) = Faulty::wrap(medium.clone());
        faults.every(Ops::CHANGES, Fault::Fail(BlockError::Gone));
        let error = open(&device, CLUSTER).await.unwrap_err();
        assert!(error.to_string().contains(format), "{format}: {error}");
        let mut found = read(&device).await.unwrap();
        assert_eq!(erase(&device, found.clone(), |_| {}).await, Err(error));
        assert_eq!(faults.fault_count(), 0);

        reclaim(&medium, &mut found).await.unwrap();
        assert_eq!(open(&medium, CLUSTER).await.unwrap(), written);
    }
}

#[tokio::test]
async fn a_zeroed_torn_or_erased_copy_is_no_foreign_data() {
    let damage: [(u64, &[u8]); 4] = [
        (0, &[0; 8192]),
        (0, &[0; 512]),
        (0, &[0xff; 4096]),
        (8, &[0x5a; 30]),
    ];
    for copy in [0, SIZE - MIB] {
        for (offset, bytes) in damage {
            let (device, mut written) = labelled(SIZE).await;
            for body in [vec![5; 20_000], vec![6; 10]] {
                let label = Label {
                    body,
                    ..written.label.clone()
                };
                update(&device, &mut written, label).await.unwrap();
            }
            write_mark::write(&device, 7).await.unwrap();
            patch(&device, 512 << 10, &[7; 512 << 10]).await;
            patch(&device, copy + offset, bytes).await;
            assert!(read(&device).await.unwrap().worse.is_some());
            assert_eq!(open(&device, CLUSTER).await.unwrap(), written);
            assert_eq!(read(&device).await.unwrap(), written);
        }
    }
}

#[tokio::test]
async fn a_drive_with_data_only_at_its_end_is_not_empty() {
    let device = MemoryDrive::device(SIZE);
    patch(&device, SIZE - 8192, &[0xfc, 0x4e, 0x2b, 0xa9]).await;
    assert_eq!(expect_empty(&device).await, Err(LabelError::Foreign));
}

#[tokio::test]
async fn an_interrupted_growth_leaves_a_label_and_can_be_repeated() {
    for completed in 0.. {
        let mut has_grown = false;
        for tears in [false, true] {
            let (medium, mut found) = labelled(GROWN).await;
            let (device, faults) = Faulty::wrap(medium.clone());
            for _ in 0..completed {
                faults.next(Ops::CHANGES, 1, Fault::Misdirect(0));
            }
            faults.every(Ops::CHANGES, Fault::Fail(BlockError::Gone));
            has_grown = grow(&device, &mut found, Overwrite::Refused).await.is_ok();
            if tears && !has_grown {
                let interrupted = [GROWN - MIB, 0][completed];
                patch(&medium, interrupted, b"WEFTLABL and half a header").await;
            }
            let mut found = open(&medium, CLUSTER).await.unwrap();
            grow(&medium, &mut found, Overwrite::Refused).await.unwrap();
            assert_eq!((found.label.size_mib, found.label.chunks_end_mib), (96, 95));
            assert_eq!(grow(&medium, &mut found, Overwrite::Refused).await, Ok(false));
            // The last copy is enough.
            patch(&medium, 0, &[0; 4096]).await;
            assert_eq!(open(&medium, CLUSTER).await.unwrap(), found);
        }
        if has_grown {
            assert_eq!(completed, 2, "one write for each copy");
            break;
        }
    }
}

#[tokio::test]
async fn new_space_that_holds_data_is_taken_only_by_force() {
    for offset in [SIZE + 1080, SIZE + 65_600, GROWN - 512] {
        let (device, mut found) = labelled(GROWN).await;
        patch(&device, offset, b"EFI PART").await;
        let refused = grow(&device, &mut found, Overwrite::Refused).await;
        assert!(matches!(refused, Err(LabelError::Overwritten(_))), "{refused:?}");
        assert_eq!(open(&device, CLUSTER).await.unwrap().label.size_mib, 66);
        assert_eq!(grow(&device, &mut found, Overwrite::Forced).await, Ok(true));
        assert_eq!(open(&device, CLUSTER).await.unwrap().label.size_mib, 96);
    }
}

#[tokio::test]
async fn a_write_mark_is_read_back_and_counts_as_the_oldest_after_any_bit_flip() {
    let (device, _) = labelled(SIZE).await;
    assert_eq!(write_mark::read(&device).await, Ok(0));
    write_mark::write(&device, 0x0102).await.unwrap();
    assert_eq!(write_mark::read(&device).await, Ok(0x0102));
    let block = read_bytes(&device, 508 << 10, 4096).await.unwrap().to_vec();
    assert_eq!(&block[..16], b"WEFTWMRK\x02\x01\0\0\0\0\0\0");
    for bit in 0..20 * 8 {
        let mut flipped = block.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        patch(&device, 508 << 10, &flipped).await;
        assert_eq!(write_mark::read(&device).await, Ok(0));
    }
}
