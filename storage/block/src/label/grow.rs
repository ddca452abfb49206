//! Extends a label over the space that its drive has gained.

use weft_proto::units::MIB;

use super::foreign::{expect_empty_extension, expect_no_foreign_data};
use super::{
    CopyPlace, Found, Label, LabelError, Overwrite, generation_after, repair, write_copy, write_zeroed,
};
use crate::Device;

/// Moves the last copy to the present end of the drive, and extends the chunk area up to it. Returns whether the drive
/// had grown.
///
/// The new last copy is written before the first copy names it, so an interruption leaves the old label or the new one.
/// The old last copy is left as it is: it becomes free space, to which a late write must not go.
///
/// # Errors
/// [`LabelError::Overwritten`] if the new space holds data, unless forced. After [`LabelError::Io`], `found` has to be
/// read again.
pub async fn grow(device: &Device, found: &mut Found, overwrite: Overwrite) -> Result<bool, LabelError> {
    let bytes = device.info().bytes();
    let size_mib = u32::try_from(bytes / MIB).map_err(|_| LabelError::TooLarge { bytes })?;
    if size_mib <= found.label.size_mib {
        return Ok(false);
    }
    let generation = generation_after(found)?;
    if overwrite == Overwrite::Refused {
        expect_no_foreign_data(device, found).await?;
        expect_empty_extension(device, found, size_mib).await?;
    }
    // If the drive grows again meanwhile, only the first copy tells where the last one is.
    repair(device, found).await?;
    let label = Label {
        size_mib,
        chunks_end_mib: size_mib - 1,
        ..found.label.clone()
    };
    if overwrite == Overwrite::Forced {
        let last_at = u64::from(size_mib) * MIB - MIB;
        write_zeroed(device, last_at, bytes - last_at).await?;
    }
    write_copy(device, &label, generation, CopyPlace::Last).await?;
    write_copy(device, &label, generation, CopyPlace::First).await?;
    (found.label, found.generation) = (label, generation);
    Ok(true)
}
