//! Zeroes a whole drive, and its label last.

use weft_proto::units::{Lba, LbaRange, MIB};

use super::{Found, LabelError, expect_no_foreign_data, repair, write_zeroed};
use crate::{Device, Durability};

/// Bytes that are zeroed between two reports of progress. A guess: a second or two on a device that has to write them.
const STEP_BYTES: u64 = 256 * MIB;

/// Makes every block of a labelled drive read as zeroes, and frees its space where the device can. `progress` receives
/// the number of bytes done so far.
///
/// The label goes last, when everything else is durably zero. So a drive whose erasure was interrupted can still be
/// identified, and a drive without a label holds no data.
///
/// # Errors
/// [`LabelError::Overwritten`] if the drive has been put to another use, [`LabelError::Io`].
pub async fn erase(
    device: &Device,
    mut found: Found,
    mut progress: impl FnMut(u64),
) -> Result<(), LabelError> {
    expect_no_foreign_data(device, &found).await?;
    // The first copy is the last to go, so it has to be valid.
    repair(device, &mut found).await?;
    let info = device.info();
    let block_bytes = u64::from(info.block_bytes);
    let last_copy_at = u64::from(found.label.size_mib) * MIB - MIB;
    let mut done = 0;
    // A drive that has grown has blocks behind its last copy.
    for (start, end) in [(MIB, last_copy_at), (last_copy_at + MIB, info.bytes())] {
        for at in (start..end).step_by(STEP_BYTES as usize) {
            let bytes = STEP_BYTES.min(end - at);
            let range = LbaRange {
                start: Lba(at / block_bytes),
                count: bytes / block_bytes,
            };
            // Not `deallocate`: that is a hint, after which a device may still return the data.
            device.write_zeroes(range, true, Durability::Durable).await?;
            done += bytes;
            progress(done);
        }
    }
    write_zeroed(device, last_copy_at, MIB).await?;
    write_zeroed(device, 0, MIB).await?;
    progress(info.bytes());
    Ok(())
}
