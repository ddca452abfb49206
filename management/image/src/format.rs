//! The formats that Weft decodes, and their names.

use std::fmt;
use std::str::FromStr;

/// How a disk is laid out in an unpacked image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Layout {
    Raw,
    Qcow2,
    Vmdk,
}

impl Layout {
    pub(crate) fn from_extension(extension: &str) -> Option<Self> {
        match extension {
            "raw" | "img" | "iso" => Some(Self::Raw),
            "qcow2" | "qcow2c" | "qcow" => Some(Self::Qcow2),
            "vmdk" => Some(Self::Vmdk),
            _ => None,
        }
    }

    fn extension(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
        }
    }

    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Raw => "a raw image",
            Self::Qcow2 => "a qcow2 file",
            Self::Vmdk => "a VMDK file",
        }
    }
}

/// The compression of a whole image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Packing {
    Gzip,
    Xz,
    Zstd,
}

impl Packing {
    fn from_extension(extension: &str) -> Option<Self> {
        match extension {
            "gz" | "gzip" => Some(Self::Gzip),
            "xz" => Some(Self::Xz),
            "zst" | "zstd" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Splits a lower-case name into its stem and the packing that its extension names.
    pub(crate) fn split(name: &str) -> (&str, Option<Self>) {
        let (stem, extension) = name.rsplit_once('.').unwrap_or_default();
        Self::from_extension(extension).map_or((name, None), |packing| (stem, Some(packing)))
    }

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Gzip => "gz",
            Self::Xz => "xz",
            Self::Zstd => "zst",
        }
    }

    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Gzip => "a gzip file",
            Self::Xz => "an xz file",
            Self::Zstd => "a zstd file",
        }
    }
}

/// The format of an image: `raw`, `qcow2` or `vmdk`, optionally followed by `.gz`, `.xz` or `.zst`.
///
/// A packing alone, such as `gz`, leaves the contents to the file's extension and signature.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Format {
    pub(crate) layout: Option<Layout>,
    pub(crate) packing: Option<Packing>,
}

impl Format {
    pub(crate) const RAW: Self = Self::new(Layout::Raw, None);

    pub(crate) const fn new(layout: Layout, packing: Option<Packing>) -> Self {
        Self {
            layout: Some(layout),
            packing,
        }
    }
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_start_matches('.').to_ascii_lowercase();
        if let packing @ Some(_) = Packing::from_extension(&text) {
            return Ok(Self {
                layout: None,
                packing,
            });
        }
        let (stem, packing) = Packing::split(&text);
        let layout = Layout::from_extension(stem).ok_or(
            "expected raw, qcow2 or vmdk, optionally followed by .gz, .xz or .zst; \
             convert other formats with `qemu-img convert -O raw`",
        )?;
        Ok(Self::new(layout, packing))
    }
}

impl fmt::Display for Format {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layers = [
            self.layout.map(Layout::extension),
            self.packing.map(Packing::extension),
        ];
        formatter.pad(&Vec::from_iter(layers.into_iter().flatten()).join("."))
    }
}
