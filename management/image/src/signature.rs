//! Recognises file formats by their first and last bytes.

use crate::error::CONVERT;
use crate::fields::has_magic;
use crate::format::{Layout, Packing};

/// The number of bytes at each end of a file that hold its signature.
pub(crate) const SIGNATURE_BYTES: usize = 512;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Signature {
    Packing(Packing),
    Container(Layout),
    Foreign(&'static Foreign),
}

/// A format that Weft recognises but does not decode.
#[derive(PartialEq)]
pub(crate) struct Foreign {
    pub(crate) noun: &'static str,
    pub(crate) advice: &'static str,
    extensions: &'static [&'static str],
    /// Alternative magic numbers, each with its offset.
    magics: &'static [(usize, &'static [u8])],
}

const fn foreign(
    noun: &'static str,
    advice: &'static str,
    extensions: &'static [&'static str],
    magics: &'static [(usize, &'static [u8])],
) -> Foreign {
    Foreign {
        noun,
        advice,
        extensions,
        magics,
    }
}

pub(crate) const CONVERT_DESCRIPTOR: &str =
    "make it raw by running `qemu-img convert -O raw` on the disk's descriptor file";

// Without `-f`, qemu-img takes a fixed VHD, or a DMG with another extension, for a raw image.
const VHD: Foreign = foreign(
    "a VHD file",
    "make it raw with `qemu-img convert -f vpc -O raw`",
    &["vhd", "vpc"],
    &[(0, b"conectix")],
);
const DMG: Foreign = foreign(
    "a DMG file",
    "make it raw with `qemu-img convert -f dmg -O raw`",
    &["dmg"],
    &[],
);
const WEB_PAGE: Foreign = foreign(
    "an HTML or XML page",
    "check the address that it was downloaded from",
    &[],
    &[],
);

const FOREIGN: &[Foreign] = &[
    VHD,
    DMG,
    foreign("a VHDX file", CONVERT, &["vhdx", "avhdx"], &[(0, b"vhdxfile")]),
    foreign("a VDI file", CONVERT, &["vdi"], &[(64, b"\x7f\x10\xda\xbe")]),
    foreign("a QED file", CONVERT, &["qed"], &[(0, b"QED\0")]),
    foreign(
        "a qcow version 1 file",
        CONVERT,
        &[],
        &[(0, b"QFI\xfb\0\0\0\x01")],
    ),
    foreign(
        "a Parallels file",
        CONVERT,
        &[],
        &[(0, b"WithoutFreeSpace"), (0, b"WithouFreSpacExt")],
    ),
    foreign(
        "a stream of `rbd export-diff`",
        "import it with `weft volume import FILE VOLUME --diff`",
        &[],
        &[(0, b"rbd diff v1\n")],
    ),
    foreign(
        "an export of Ceph with its snapshots",
        "export the image in format 1",
        &[],
        &[(0, b"rbd image v2\n"), (0, b"rbd diff v2\n")],
    ),
    foreign("a Bochs file", CONVERT, &[], &[(0, b"Bochs Virtual HD Image")]),
    foreign(
        "a VMDK descriptor",
        CONVERT,
        &[],
        &[(0, b"# Disk DescriptorFile")],
    ),
    foreign(
        "an extent of an ESXi snapshot",
        CONVERT_DESCRIPTOR,
        &[],
        &[(0, b"COWD"), (0, b"\xbe\xba\xfe\xca\0\0\0\0")],
    ),
    foreign(
        "an Android sparse image",
        "make it raw with `simg2img`",
        &[],
        &[(0, b"\x3a\xff\x26\xed")],
    ),
    foreign(
        "a Partclone image",
        "make it raw with `partclone.restore`",
        &[],
        &[(0, b"partclone-image")],
    ),
    foreign(
        "a WIM archive",
        "apply it to a disk with `wimapply`",
        &["wim"],
        &[(0, b"MSWIM\0\0\0")],
    ),
    foreign(
        "a Proxmox VMA archive",
        "extract the disk with `vma extract`",
        &["vma"],
        &[(0, b"VMA\0")],
    ),
    foreign(
        "a tar or OVA archive",
        "extract the disk with `tar -xf`",
        &["tar", "ova", "tgz", "txz"],
        &[(257, b"ustar")],
    ),
    foreign(
        "a zip archive",
        "extract the disk with `unzip`",
        &["zip"],
        &[(0, b"PK\x03\x04"), (0, b"PK\x07\x08")],
    ),
    foreign(
        "a 7z archive",
        "extract the disk with `7z x`",
        &["7z"],
        &[(0, b"7z\xbc\xaf\x27\x1c")],
    ),
    foreign(
        "a RAR archive",
        "extract the disk with `unrar x`",
        &["rar"],
        &[(0, b"Rar!\x1a\x07")],
    ),
    foreign(
        "a bzip2 file",
        "unpack it with `bzip2 -d`",
        &["bz2"],
        &[(4, b"1AY&SY")],
    ),
    foreign(
        "an lz4 file",
        "unpack it with `lz4 -d`",
        &["lz4"],
        &[(0, b"\x04\x22\x4d\x18"), (0, b"\x02\x21\x4c\x18")],
    ),
    foreign(
        "an lzop file",
        "unpack it with `lzop -d`",
        &["lzo"],
        &[(0, b"\x89LZO\0")],
    ),
    foreign(
        "an lzip file",
        "unpack it with `lzip -d`",
        &["lz"],
        &[(0, b"LZIP\x01")],
    ),
    foreign(
        "an LZMA file",
        "unpack it with `xz -d`",
        &["lzma"],
        &[(0, b"\x5d\0\0\x80\0")],
    ),
    foreign(
        "a Git LFS pointer",
        "fetch the image with `git lfs pull`",
        &[],
        &[(0, b"version https://git-lfs")],
    ),
];

impl Foreign {
    pub(crate) fn from_extension(extension: &str) -> Option<&'static Self> {
        FOREIGN
            .iter()
            .find(|format| format.extensions.contains(&extension))
    }
}

impl Signature {
    pub(crate) fn from_head(head: &[u8]) -> Option<Self> {
        // A packing comes first: it stores incompressible data literally, with the magic numbers in that data.
        let packing = match head {
            [0x1f, 0x8b, 8, ..] => Some(Packing::Gzip),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Packing::Xz),
            // A frame, or a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Packing::Zstd),
            _ => None,
        };
        let matches = |format: &&Foreign| {
            format
                .magics
                .iter()
                .any(|(at, magic)| has_magic(head, *at, magic))
        };
        if let Some(packing) = packing {
            Some(Self::Packing(packing))
        } else if let Some(format) = FOREIGN.iter().find(matches) {
            Some(Self::Foreign(format))
        } else if head.starts_with(b"QFI\xfb") {
            Some(Self::Container(Layout::Qcow2))
        } else if head.starts_with(b"KDMV") {
            Some(Self::Container(Layout::Vmdk))
        } else {
            is_web_page(head).then_some(Self::Foreign(&WEB_PAGE))
        }
    }

    pub(crate) fn from_tail(tail: &[u8]) -> Option<Self> {
        // The footer of an early VHD has 511 bytes.
        if has_magic(tail, 0, b"conectix") || has_magic(tail, 1, b"conectix") {
            Some(Self::Foreign(&VHD))
        } else {
            tail.starts_with(b"koly\0\0\0\x04").then_some(Self::Foreign(&DMG))
        }
    }

    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Packing(packing) => packing.noun(),
            Self::Container(layout) => layout.noun(),
            Self::Foreign(format) => format.noun,
        }
    }
}

fn is_web_page(head: &[u8]) -> bool {
    let text = head.strip_prefix("\u{feff}".as_bytes()).unwrap_or(head);
    let text = text.trim_ascii_start().to_ascii_lowercase();
    [
        "<!doctype html",
        "<html",
        "<head>",
        "<?xml",
        "<error>",
        "<a href=",
    ]
    .iter()
    .any(|tag| text.starts_with(tag.as_bytes()))
}
