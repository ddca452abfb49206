//! `weft volume import` and `weft volume export`.
//!
//! Neither leaves anything half done under its final name: an import fills a volume of another name, and an export a
//! temporary file.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use weft_client::{ByteRange, CHUNK_BYTES, Contents, Reference, VolumeSpec, format_bytes, validate};
use weft_proto::nqn::escape;

use super::exit::Exit;
use super::image::{self, ImageReader, ImageWriter};
use super::{Failure, Result, Session};
use crate::args::services::{ExportArgs, ImportArgs};
use crate::signals::Signals;

/// Reads or writes in flight.
const DEPTH: usize = 8;

/// Chunks that an import reads at once. A volume of unknown size grows by as much.
const BATCH_CHUNKS: usize = 32;

/// Ranges that lie closer than this are read together.
const GAP_BYTES_MAX: u64 = 64 << 10;

/// Interval between two lines of progress where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Shows on standard error how far a transfer has come.
pub(super) struct Meter {
    bar: ProgressBar,
    line_at: Instant,
}

impl Meter {
    pub(super) fn new(total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "[{bar:20}] {bytes} of {total_bytes}, {bytes_per_sec}",
            None => "{bytes}, {bytes_per_sec}",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        Self {
            bar: total
                .map_or_else(ProgressBar::no_length, ProgressBar::new)
                .with_style(style.progress_chars("=> ")),
            line_at: Instant::now(),
        }
    }

    pub(super) fn set(&mut self, position: u64) {
        self.bar.set_position(position);
        if !std::io::stderr().is_terminal() && self.line_at.elapsed() >= LINE_INTERVAL {
            let total = self
                .bar
                .length()
                .map(|total| format!(" of {}", format_bytes(total)));
            eprintln!("weft: {}{}", format_bytes(position), total.unwrap_or_default());
            self.line_at = Instant::now();
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn file_error(verb: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::Error(
        Exit::Failed,
        escape(&format!("cannot {verb} {}: {error}", path.display())),
    )
}

/// Runs blocking `work` with `state` on a thread that the process does not wait for: a pipe may block for ever.
async fn off_thread<S: Send + 'static, T: Send + 'static>(
    mut state: S,
    work: impl FnOnce(&mut S) -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<(S, T)> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(work(&mut state).map(|result| (state, result)))))?;
    receiver.await.map_err(std::io::Error::other)?
}

/// Runs `work` until it ends or a signal comes, so that the caller can clean up in either case.
async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut signals =
        Signals::listen().map_err(|error| Failure::Error(Exit::Failed, format!("{error:#}")))?;
    tokio::select! {
        signal = signals.next() => Err(Failure::Error(Exit::Interrupted, format!("interrupted by {signal}"))),
        result = work => result,
    }
}

impl Session {
    pub(super) async fn import(&self, args: ImportArgs) -> Result<()> {
        let ImportArgs { file, name, new, .. } = args;
        validate::name("volume name", &name)?;
        let reader = ImageReader::open(&file).map_err(|error| file_error("read", &file, &error))?;
        let needed = reader
            .bytes
            .unwrap_or(0)
            .next_multiple_of(CHUNK_BYTES)
            .max(CHUNK_BYTES);
        let refused = |message: String| Err(Failure::Error(Exit::Refused, escape(&message)));
        if let Some(size) = new.size.filter(|size| *size < needed) {
            return refused(format!(
                "--size {} is less than the image's {}",
                format_bytes(size),
                format_bytes(needed)
            ));
        }
        let (map, partial) = (self.client.map().await?, format!("{name:.100}.importing"));
        if map.volume_named(&name).is_some() {
            return refused(format!(
                "volume {name} exists; an import creates a new volume, so choose another name"
            ));
        }
        if map.volume_named(&partial).is_some() {
            return refused(format!(
                "volume {partial} exists, so another import is running or was killed; if so, run `weft volume delete {partial}`"
            ));
        }
        let (may_grow, mut spec) = (new.size.is_none(), VolumeSpec::new(&partial, needed));
        spec.block_bytes = args.block_bytes;
        new.apply(&mut spec);
        self.client.create_volume(&spec).await?;
        let imported = until_signal(async {
            let filled = self.fill(&mut spec, may_grow, reader, &file, args.force).await?;
            self.client.rename_volume(&partial, &name).await?;
            Ok(filled)
        });
        let (bytes, sha256) = match imported.await {
            Ok(imported) => imported,
            Err(failure) => {
                if self.client.discard_volume(&partial).await.is_err() {
                    eprintln!("weft: the incomplete volume may be left; run `weft volume delete {partial}`");
                }
                return Err(failure);
            }
        };
        let result =
            json!({ "volume": name, "bytes": spec.size_bytes, "image_bytes": bytes, "sha256": sha256 });
        self.output.one(&result, |_| {
            format!(
                "volume {name} imported, {}\nSHA-256 of the image: {sha256}\n",
                format_bytes(spec.size_bytes)
            )
        });
        Ok(())
    }

    /// Copies an image into the new volume of `spec`. Returns its length and its SHA-256.
    async fn fill(
        &self,
        spec: &mut VolumeSpec,
        may_grow: bool,
        mut reader: ImageReader,
        file: &Path,
        force: bool,
    ) -> Result<(u64, String)> {
        let (contents, mut meter) = (self.client.contents(&spec.name).await?, Meter::new(reader.bytes));
        let refused = |problem: String| {
            Err(Failure::Error(
                Exit::Refused,
                escape(&format!("{} {problem}", file.display())),
            ))
        };
        let (mut offset, mut batch): (u64, Vec<Vec<u8>>) = (0, Vec::new());
        loop {
            // The next batch is read while this one is written.
            let read = off_thread(reader, |reader| {
                std::iter::from_fn(|| reader.next().transpose())
                    .take(BATCH_CHUNKS)
                    .collect()
            });
            let chunks = (offset..)
                .step_by(CHUNK_BYTES as usize)
                .zip(std::mem::take(&mut batch));
            let chunks: Vec<(u64, Vec<u8>)> = chunks.inspect(|_| offset += CHUNK_BYTES).collect();
            let writes = chunks.into_iter().filter(|(_, data)| !image::is_zero(data));
            let writes = stream::iter(writes)
                .map(|(at, data)| contents.write(at, data))
                .buffer_unordered(DEPTH);
            let read = async { read.await.map_err(|error| file_error("read", file, &error)) };
            let written = async { Ok(writes.try_collect::<()>().await?) };
            ((reader, batch), ()) = tokio::try_join!(read, written)?;
            meter.set(offset);
            match batch
                .first()
                .filter(|_| offset == 0 && !force)
                .and_then(|head| image::container_format(head))
            {
                Some(format) => {
                    return refused(format!(
                        "is a {format} file; make it raw with `qemu-img convert -O raw`"
                    ));
                }
                None if batch.is_empty() && offset == 0 => return refused("is empty".to_owned()),
                None if batch.is_empty() => return Ok(reader.finish()),
                None => {}
            }
            let end = offset + batch.len() as u64 * CHUNK_BYTES;
            if end > spec.size_bytes && !may_grow {
                return refused(format!("is larger than --size {}", format_bytes(spec.size_bytes)));
            } else if end > spec.size_bytes {
                spec.size_bytes = self.client.resize_volume(&spec.name, end).await?.bytes;
            }
        }
    }

    pub(super) async fn export(&self, args: ExportArgs) -> Result<()> {
        let ExportArgs { source, file, force } = args;
        let is_piped = image::is_standard_stream(&file);
        if is_piped && std::io::stdout().is_terminal() {
            return Err(Failure::Error(
                Exit::Usage,
                "standard output is a terminal; name a file, or use a pipe".to_owned(),
            ));
        }
        let (Reference { volume, snapshot }, client) = (Reference::parse(&source)?, &self.client);
        let mut contents = client.contents(&source).await?;
        let is_attached = client
            .map()
            .await?
            .volume_named(volume)
            .is_some_and(|found| !found.allowed_hosts.is_empty());
        let temporary =
            (snapshot.is_none() && is_attached).then(|| format!("export-{:08x}", rand::random::<u32>()));
        let exported = until_signal(async {
            if let Some(name) = &temporary {
                client.create_snapshots(&[volume], name).await?;
                contents = client.contents(&format!("{volume}@{name}")).await?;
            }
            let writer = ImageWriter::create(&file, contents.size_bytes(), force);
            copy_out(
                &contents,
                writer.map_err(|error| file_error("write", &file, &error))?,
                &file,
            )
            .await
        });
        let exported = exported.await;
        if let Some(name) = &temporary
            && let Err(error) = client.delete_snapshot(volume, name, false).await
            && error.kind() != weft_client::ErrorKind::NotFound
        {
            eprintln!("weft: a temporary snapshot is left; run `weft snapshot delete {volume} {name}`");
        }
        let (sha256, bytes) = (exported?, contents.size_bytes());
        let result = json!({ "volume": volume, "snapshot": snapshot, "bytes": bytes, "sha256": sha256 });
        let text = format!(
            "{source} exported, {}\nSHA-256 of the image: {sha256}\n",
            format_bytes(bytes)
        );
        match (is_piped, self.output.json) {
            (true, true) => eprintln!("{result}"),
            (true, false) => eprint!("{text}"),
            (false, _) => self.output.one(&result, |_| text.clone()),
        }
        Ok(())
    }
}

/// Writes all of `contents`, reading only where there may be data. Returns the SHA-256.
async fn copy_out(contents: &Contents, mut writer: ImageWriter, file: &Path) -> Result<String> {
    let (size, failed) = (contents.size_bytes(), |error| file_error("write", file, &error));
    let (mut meter, mut next) = (Meter::new(Some(size)), Some(0));
    while let Some(offset) = next.filter(|offset| *offset < size) {
        let ranges;
        (ranges, next) = contents.changes(None, offset).await?;
        let read = async |range: ByteRange| Ok::<_, Failure>((range.offset, contents.read(range).await?));
        let mut reads = stream::iter(plan_reads(&ranges, size))
            .map(read)
            .buffered(DEPTH)
            .ready_chunks(DEPTH);
        while let Some(parts) = reads.next().await {
            let parts: Vec<(u64, Vec<u8>)> = parts.into_iter().collect::<Result<_>>()?;
            meter.set(parts.last().map_or(0, |(offset, _)| *offset));
            let write = move |writer: &mut ImageWriter| {
                parts.iter().try_for_each(|(at, data)| writer.write(*at, data))
            };
            (writer, ()) = off_thread(writer, write).await.map_err(failed)?;
        }
    }
    let finish = move |writer: &mut Option<ImageWriter>| {
        let mut writer = writer.take().expect("it is finished once");
        writer.write(size, &[])?;
        writer.finish()
    };
    Ok(off_thread(Some(writer), finish).await.map_err(failed)?.1)
}

/// Covers the parts of `ranges` below `size` with few reads of at most [`CHUNK_BYTES`].
fn plan_reads(ranges: &[ByteRange], size: u64) -> Vec<ByteRange> {
    let mut reads: Vec<ByteRange> = Vec::new();
    for range in ranges {
        let (mut offset, end) = (range.offset, size.min(range.offset + range.length));
        while offset < end {
            let is_near = |last: &ByteRange| {
                offset <= last.offset + last.length + GAP_BYTES_MAX && offset < last.offset + CHUNK_BYTES
            };
            let start = reads
                .pop_if(|last| is_near(last))
                .map_or(offset, |last| last.offset);
            offset = end.min(start + CHUNK_BYTES);
            reads.push(ByteRange {
                offset: start,
                length: offset - start,
            });
        }
    }
    reads
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_ranges_are_read_together_and_long_ones_in_parts() {
        let kib = |ranges: &[(u64, u64)]| -> Vec<ByteRange> {
            let range = |(offset, length): &(u64, u64)| ByteRange {
                offset: offset << 10,
                length: length << 10,
            };
            ranges.iter().map(range).collect()
        };
        let reads = plan_reads(
            &kib(&[(0, 4), (8, 4), (500, 4), (512, 2048), (4000, 4000)]),
            4096 << 10,
        );
        assert_eq!(
            reads,
            kib(&[(0, 12), (500, 1024), (1524, 1024), (2548, 12), (4000, 96)])
        );
    }
}
