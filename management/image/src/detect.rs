//! Decides which layers of an image are decoded.
//!
//! A guest can write any header onto its disk, so a signature alone never selects a decoder. The format option or the
//! file's extension must agree with it.

use weft_message::{Message, message};

use crate::Options;
use crate::error::{Error, Result, refused};
use crate::format::{Format, Layout, Packing};
use crate::signature::{Foreign, Signature};

/// What the options and the file's name say about the format.
pub(crate) struct Claim {
    declared: Option<Format>,
    named: Format,
    named_foreign: Option<&'static Foreign>,
}

impl Claim {
    pub(crate) fn new(options: &Options) -> Self {
        let name = options
            .file_name
            .as_deref()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let (stem, packing) = Packing::split(&name);
        let (_, extension) = stem.rsplit_once('.').unwrap_or_default();
        let declared = options.format.or(options.force.then_some(Format::RAW));
        let has_layout = declared.is_some_and(|format| format.layout.is_some());
        Self {
            declared,
            named: Format {
                layout: Layout::from_extension(extension),
                packing,
            },
            named_foreign: Foreign::from_extension(extension).filter(|_| !has_layout),
        }
    }

    /// Returns the format other than raw that the extension of `name` stands for, such as "a qcow2 file".
    pub(crate) fn other_than_raw(name: &str) -> Option<&'static str> {
        let claim = Self::new(&Options {
            file_name: Some(name.to_owned()),
            ..Options::default()
        });
        let layout = claim.named.layout.filter(|layout| *layout != Layout::Raw);
        let foreign = claim.named_foreign.map(|format| format.noun);
        claim
            .named
            .packing
            .map(Packing::noun)
            .or(layout.map(Layout::noun))
            .or(foreign)
    }

    fn declared_layout(&self) -> Option<Layout> {
        self.declared?.layout
    }

    fn claimed_layout(&self) -> Layout {
        self.declared_layout()
            .or(self.named.layout)
            .unwrap_or(Layout::Raw)
    }

    /// Whether the unpacked bytes are the disk, whatever signature they have.
    pub(crate) fn is_declared_raw(&self) -> bool {
        self.declared_layout() == Some(Layout::Raw)
    }

    /// Returns the packing of an input that has the signature `found`.
    pub(crate) fn packing(&self, found: Option<Signature>) -> Result<Option<Packing>> {
        if self.declared == Some(Format::RAW) {
            return Ok(None);
        }
        let claimed = self.declared.unwrap_or(self.named).packing;
        match (found, claimed) {
            (Some(Signature::Packing(packing)), _) if claimed.or(self.named.packing) == Some(packing) => {
                Ok(Some(packing))
            }
            (_, None) => Ok(None),
            (Some(signature), Some(_)) => Err(self.unexpected(signature, None)),
            (None, Some(packing)) => Err(missing(packing.noun(), self.declared.is_some(), None)),
        }
    }

    /// Returns the layout of an image that has the signature `found` after `packing` is removed.
    pub(crate) fn layout(&self, found: Option<Signature>, packing: Option<Packing>) -> Result<Layout> {
        if self.is_declared_raw() {
            return Ok(Layout::Raw);
        }
        let claimed = self.claimed_layout();
        match (found, self.named_foreign) {
            (Some(Signature::Container(layout)), _) if layout == claimed => Ok(layout),
            (None | Some(Signature::Packing(_)), Some(Foreign { noun, advice, .. })) => Err(refused(
                message!("is named like {noun}; {advice}, or {}", raw_advice(packing)),
            )),
            (Some(signature), _) => Err(self.unexpected(signature, packing)),
            (None, None) if claimed == Layout::Raw => Ok(Layout::Raw),
            (None, None) => Err(missing(claimed.noun(), self.declared_layout().is_some(), packing)),
        }
    }

    /// Refuses a signature that neither the options nor the name announce.
    pub(crate) fn unexpected(&self, found: Signature, packing: Option<Packing>) -> Error {
        let noun = found.noun();
        let problem = match (found, packing) {
            (Signature::Foreign(format), None) => message!("is {noun}; {}", format.advice),
            (Signature::Foreign(format), Some(outer)) => {
                message!(
                    "is {noun} inside {}; unpack it and {}",
                    outer.noun(),
                    format.advice
                )
            }
            (Signature::Packing(_), Some(outer)) => {
                message!("is {noun} inside {}; unpack it first", outer.noun())
            }
            (Signature::Packing(found), None) => {
                let layout = Some(self.claimed_layout()).filter(|layout| *layout != Layout::Raw);
                let format = Format {
                    layout,
                    packing: Some(found),
                };
                message!("looks like {noun}; use `--format {format}` to unpack it")
            }
            (Signature::Container(layout), _) => {
                let format = Format::new(layout, packing);
                message!("looks like {noun}; use `--format {format}` to decode it")
            }
        };
        refused(message!("{problem}, or {}", raw_advice(packing)))
    }
}

fn missing(noun: &str, is_declared: bool, packing: Option<Packing>) -> Error {
    let origin = if is_declared {
        message!("--format")
    } else {
        message!("its name")
    };
    refused(message!(
        "is not {noun}, although {origin} says so; {}",
        raw_advice(packing)
    ))
}

fn raw_advice(packing: Option<Packing>) -> Message {
    message!(
        "use `--format {}` if it is a raw disk",
        Format::new(Layout::Raw, packing)
    )
}
