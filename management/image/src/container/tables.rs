//! The two levels of tables that qcow2 and VMDK have in common.

use crate::error::{Result, truncated, unsupported};
use crate::window::Window;

/// The largest first-level table. QEMU has the same limit for qcow2.
const DIRECTORY_BYTES_MAX: u64 = 32 << 20;

/// The first-level table, and the second-level table that was used last.
pub(super) struct Tables {
    directory: Vec<u8>,
    table: Vec<u8>,
    table_index: Option<u64>,
    loaded_bytes: u64,
}

impl Tables {
    pub(super) fn check_directory_size(directory_bytes: u64) -> Result<()> {
        if directory_bytes > DIRECTORY_BYTES_MAX {
            return Err(unsupported(format!(
                "a first-level table of {directory_bytes} bytes"
            )));
        }
        Ok(())
    }

    /// `directory_bytes` must have passed [`Self::check_directory_size`].
    pub(super) fn open(file: &Window, directory_offset: u64, directory_bytes: u64) -> Result<Self> {
        Ok(Self {
            directory: file.read(directory_offset, directory_bytes)?,
            table: Vec::new(),
            table_index: None,
            loaded_bytes: 0,
        })
    }

    pub(super) fn directory(&self) -> &[u8] {
        &self.directory
    }

    /// Returns the second-level table with `index`, which is stored at `offset`. Indexes must not decrease.
    pub(super) fn table(&mut self, file: &Window, index: u64, offset: u64, bytes: u64) -> Result<&[u8]> {
        if self.table_index != Some(index) {
            self.table = file.read(offset, bytes)?;
            self.table_index = Some(index);
            // A small file could otherwise describe terabytes by listing one table many times.
            self.loaded_bytes += bytes;
            if self.loaded_bytes > file.bytes() {
                return Err(truncated("it lists more tables than it can hold"));
            }
        }
        Ok(&self.table)
    }
}
