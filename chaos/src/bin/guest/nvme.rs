//! QEMU's emulated NVMe drives, for the tests that run agents in a guest.

use std::fs::File;
use std::path::Path;

/// With 8 bytes of protection information for each sector, the data ends at 512 MiB. QEMU takes only holes for unwritten sectors,
/// so the data must not share a block of the file with the protection information.
const BYTES: u64 = 520 << 20;

/// A controller with one namespace. QEMU knows its image by the drive's serial number.
#[derive(Clone, Copy)]
pub(super) struct Nvme {
    serial: &'static str,
    /// Further properties of each, with a comma before each property.
    controller: &'static str,
    namespace: &'static str,
}

impl Nvme {
    /// A drive that is formatted with protection information of type 1.
    pub(super) const PROTECTED: Self = Self::plain("protected").with_namespace(",ms=8,pi=1");

    /// Returns a drive with sectors of 512 bytes and a volatile write cache.
    pub(super) const fn plain(serial: &'static str) -> Self {
        Self {
            serial,
            controller: "",
            namespace: "",
        }
    }

    pub(super) const fn with_controller(self, controller: &'static str) -> Self {
        Self { controller, ..self }
    }

    pub(super) const fn with_namespace(self, namespace: &'static str) -> Self {
        Self { namespace, ..self }
    }
}

/// Returns QEMU's options for `drives`. Their images are in `directory`, and are created if they do not exist.
pub(super) fn options(directory: &Path, drives: &[Nvme]) -> anyhow::Result<Vec<String>> {
    let mut options = Vec::new();
    for Nvme {
        serial,
        controller,
        namespace,
    } in drives
    {
        let image = directory.join(serial);
        File::options()
            .create(true)
            .append(true)
            .open(&image)?
            .set_len(BYTES)?;
        options.extend([
            "-drive".to_owned(),
            format!(
                "file={},id={serial},if=none,format=raw,discard=unmap,cache=unsafe",
                image.display()
            ),
            "-device".to_owned(),
            format!("nvme,serial={serial},id=c-{serial}{controller}"),
            "-device".to_owned(),
            format!("nvme-ns,bus=c-{serial},drive={serial}{namespace}"),
        ]);
    }
    Ok(options)
}
