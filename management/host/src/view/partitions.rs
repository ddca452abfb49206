//! Finds the file system that a view shows.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, bail};
use weft_proto::units::format_bytes;

use super::Request;
use crate::tools;

/// partx counts in this unit, whatever the disk's block size.
const SECTOR_BYTES: u64 = 512;

/// A partition, or a whole disk without a table.
#[derive(Clone)]
pub(super) struct Part {
    pub(super) number: Option<u32>,
    pub(super) bytes: Range<u64>,
    /// What blkid calls its contents. Empty if they are unknown.
    pub(super) kind: String,
    is_file_system: bool,
}

impl Part {
    fn probe(file: &Path, number: Option<u32>, bytes: Range<u64>) -> anyhow::Result<Self> {
        let offset = bytes.start.to_string();
        let size = (bytes.end - bytes.start).to_string();
        let found = tools::output(
            "blkid",
            &[
                &"--probe",
                &"--offset",
                &offset,
                &"--size",
                &size,
                &"-s",
                &"TYPE",
                &"-s",
                &"USAGE",
                &"-o",
                &"export",
                &file,
            ],
        )?;
        let text = String::from_utf8_lossy(&found.stdout);
        Ok(Self {
            number,
            bytes,
            kind: text
                .lines()
                .find_map(|line| line.strip_prefix("TYPE="))
                .unwrap_or_default()
                .to_owned(),
            is_file_system: text.lines().any(|line| line == "USAGE=filesystem"),
        })
    }

    fn describe(&self) -> String {
        let kind = if self.kind.is_empty() {
            "unknown contents"
        } else {
            &self.kind
        };
        let size = format_bytes(self.bytes.end - self.bytes.start);
        match self.number {
            Some(number) => format!("partition {number} ({kind}, {size})"),
            None => format!("no partitions ({kind}, {size})"),
        }
    }
}

fn parts(file: &Path, request: &Request) -> anyhow::Result<Vec<Part>> {
    let block = request.block_bytes.to_string();
    // It fails without a table.
    let table = tools::output(
        "partx",
        &[
            &"--raw",
            &"--noheadings",
            &"--output=NR,START,SECTORS",
            &"--sector-size",
            &block,
            &file,
        ],
    )?;
    let place = |line: &str| {
        let mut fields = line.split(' ').map(|field| field.parse::<u64>().ok());
        let number = u32::try_from(fields.next()??).ok()?;
        let start = fields.next()??.checked_mul(SECTOR_BYTES)?;
        Some((
            number,
            start..start.checked_add(fields.next()??.checked_mul(SECTOR_BYTES)?)?,
        ))
    };
    let mut parts = Vec::new();
    for line in String::from_utf8_lossy(&table.stdout).lines() {
        let (number, bytes) = place(line).context("the disk's partition table is malformed")?;
        parts.push(Part::probe(file, Some(number), bytes)?);
    }
    if parts.is_empty() {
        parts.push(Part::probe(file, None, 0..request.bytes)?);
    }
    Ok(parts)
}

/// Returns the partition that `request` names, or else the only file system.
pub(super) fn choose(file: &Path, request: &Request) -> anyhow::Result<Part> {
    let parts = parts(file, request)?;
    let is_wanted = |part: &&Part| {
        part.is_file_system && request.partition.is_none_or(|number| part.number == Some(number))
    };
    let all = Vec::from_iter(parts.iter().map(Part::describe)).join(", ");
    match Vec::from_iter(parts.iter().filter(is_wanted))[..] {
        [part] => Ok(part.clone()),
        [] if parts.iter().all(|part| !part.is_file_system) => {
            bail!(
                "the disk has {all}, and no file system that can be mounted; export it, or restore or clone it to a volume"
            )
        }
        _ => bail!("the disk has {all}; choose a file system with --partition"),
    }
}
