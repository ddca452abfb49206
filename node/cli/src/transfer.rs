//! `weft volume import` and `weft volume export`, and the progress of transfers.

use std::cell::{Cell, OnceCell};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use weft_client::{Error, ErrorKind, Reference, format_bytes, validate};
use weft_common::signals::Signals;
use weft_transfer::Observer;
use weft_transfer::export::{Export, Sink};
use weft_transfer::import::{BATCH_CHUNKS, Image, Import, Source};

use super::exit::Exit;
use super::image::{self, ImageReader, ImageWriter};
use super::snapshot::NewVolumeArgs;
use super::values::one_of;
use super::{Failure, Result, Session};

/// `weft volume import …`
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// A raw image or a block device, or - for standard input.
    pub(crate) file: PathBuf,
    /// Name of the new volume.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) new: NewVolumeArgs,
    /// Logical block size that hosts see. Most images of operating systems need 512.
    #[arg(long, value_name = "BYTES", default_value_t = 512)]
    #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
    pub(crate) block_bytes: u32,
    /// Import the bytes as they are, even if they look like a qcow2, VMDK or VHDX file.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `weft volume export …`
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The volume or its snapshot. An attached volume is exported from a temporary snapshot.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) source: String,
    /// The raw image to write, as a sparse file, or - for standard output.
    pub(crate) file: PathBuf,
    /// Overwrite a file or block device that exists.
    #[arg(long)]
    pub(crate) force: bool,
}

/// Interval between two lines of progress where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Shows on standard error how far a transfer has come. Dropping it removes its bar.
#[derive(Default)]
pub(super) struct Meter {
    bar: OnceCell<ProgressBar>,
    /// When the last line was printed.
    line_at: Cell<Option<Instant>>,
}

impl Observer for Meter {
    fn progress(&self, position: u64, total: Option<u64>) {
        let bar = self.bar.get_or_init(|| {
            let template = match total {
                Some(_) => "[{bar:20}] {bytes} of {total_bytes}, {bytes_per_sec}",
                None => "{bytes}, {bytes_per_sec}",
            };
            let style = ProgressStyle::with_template(template).expect("the template is valid");
            let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
            bar.with_style(style.progress_chars("=> "))
                .with_finish(ProgressFinish::AndClear)
        });
        bar.set_position(position);
        let since_line = self.line_at.get().map_or(bar.elapsed(), |at| at.elapsed());
        if !std::io::stderr().is_terminal() && since_line >= LINE_INTERVAL {
            let total = total.map(|total| format!(" of {}", format_bytes(total)));
            eprintln!("weft: {}{}", format_bytes(position), total.unwrap_or_default());
            self.line_at.set(Some(Instant::now()));
        }
    }

    fn note(&self, message: &str) {
        self.bar.get().inspect(|bar| bar.finish_and_clear());
        eprintln!("weft: {message}");
    }
}

fn file_error(verb: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::new(
        ErrorKind::Other,
        format!("cannot {verb} {}: {error}", path.display()),
    )
}

/// Runs `work` until it ends or a signal comes, so that the caller can clean up in either case.
async fn until_signal<T>(work: impl Future<Output = weft_client::Result<T>>) -> Result<T> {
    let mut signals =
        Signals::listen().map_err(|error| Failure::Error(Exit::Failed, format!("{error:#}")))?;
    tokio::select! {
        signal = signals.next() => Err(Failure::Error(Exit::Interrupted, format!("interrupted by {signal}"))),
        result = work => Ok(result?),
    }
}

/// An image file, which moves to another thread for each operation.
struct ImageFile<'a, T> {
    file: Option<T>,
    verb: &'static str,
    path: &'a Path,
}

impl<'a, T: Send + 'static> ImageFile<'a, T> {
    fn new(verb: &'static str, path: &'a Path, opened: std::io::Result<T>) -> weft_client::Result<Self> {
        let file = Some(opened.map_err(|error| file_error(verb, path, &error))?);
        Ok(Self { file, verb, path })
    }

    fn take(&mut self) -> T {
        self.file.take().expect("it is not used after a failure")
    }

    /// Runs blocking `work` on a thread that the process does not wait for: a pipe may block for ever.
    async fn run<R: Send + 'static>(
        &mut self,
        work: impl FnOnce(T) -> std::io::Result<(Option<T>, R)> + Send + 'static,
    ) -> weft_client::Result<R> {
        let (file, (sender, receiver)) = (self.take(), tokio::sync::oneshot::channel());
        let done = async {
            std::thread::Builder::new().spawn(move || drop(sender.send(work(file))))?;
            receiver.await.map_err(std::io::Error::other)?
        };
        let (file, result) = done
            .await
            .map_err(|error| file_error(self.verb, self.path, &error))?;
        self.file = file;
        Ok(result)
    }
}

impl Source for ImageFile<'_, ImageReader> {
    async fn next_batch(&mut self) -> weft_client::Result<Vec<Vec<u8>>> {
        let read = |mut reader: ImageReader| {
            let chunks = std::iter::from_fn(|| reader.next().transpose()).take(BATCH_CHUNKS);
            let batch = chunks.collect::<Result<_, _>>()?;
            Ok((Some(reader), batch))
        };
        self.run(read).await
    }
}

impl Sink for ImageFile<'_, ImageWriter> {
    async fn write(&mut self, parts: Vec<(u64, Vec<u8>)>) -> weft_client::Result<()> {
        let write = move |mut writer: ImageWriter| {
            parts.iter().try_for_each(|(at, data)| writer.write(*at, data))?;
            Ok((Some(writer), ()))
        };
        self.run(write).await
    }
}

impl Session {
    pub(super) async fn import(&self, args: ImportArgs) -> Result<()> {
        let ImportArgs {
            file,
            name,
            new,
            block_bytes,
            force,
        } = args;
        validate::name("volume name", &name)?;
        let mut reader = ImageFile::new("read", &file, ImageReader::open(&file))?;
        let image = Image {
            label: file.display().to_string(),
            bytes: reader.file.as_ref().and_then(|reader| reader.bytes),
            block_bytes,
            force,
        };
        let mut import = Import::begin(&self.client, &name, image, &new.options()).await?;
        let size = match until_signal(import.fill(&mut reader, &Meter::default())).await {
            Ok(size) => size,
            Err(failure) => {
                import.abandon(&Meter::default()).await;
                return Err(failure);
            }
        };
        let (bytes, sha256) = reader.take().finish();
        let result = json!({ "volume": name, "bytes": size, "image_bytes": bytes, "sha256": sha256 });
        self.output.one(&result, |_| {
            format!(
                "volume {name} imported, {}\nSHA-256 of the image: {sha256}\n",
                format_bytes(size)
            )
        });
        Ok(())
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
        let Reference { volume, snapshot } = Reference::parse(&source)?;
        let export = Export::new(&self.client, &source).await?;
        let exported = until_signal(async {
            let contents = export.open().await?;
            let bytes = contents.size_bytes();
            let mut writer = ImageFile::new("write", &file, ImageWriter::create(&file, bytes, force))?;
            weft_transfer::export::copy(&contents, &mut writer, &Meter::default()).await?;
            Ok((writer.run(|writer| Ok((None, writer.finish()?))).await?, bytes))
        });
        let exported = exported.await;
        export.end(&Meter::default()).await;
        let (sha256, bytes) = exported?;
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
