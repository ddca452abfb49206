//! `weft volume import` and `weft volume export`.

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};
use weft_block::drive::image::{Hold, HoldError, Use};
use weft_client::{Error, ErrorKind, Reference, VolumeOptions, format_bytes, validate};
use weft_image::{Checksum, Format, Input, Options};
use weft_transfer::diff::{self, Diff, DiffSource};
use weft_transfer::image::{self, Exported, ImageSource, ImageTarget};
use weft_transfer::update::Updated;

use super::exit::Exit;
use super::meter::watch;
use super::options::NewVolumeArgs;
use super::values::one_of;
use super::{Failure, Result, Session};

/// `weft volume import …`
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// An image, a block device, nbd://HOST/EXPORT, or - for standard input.
    pub(crate) file: PathBuf,
    /// Name of the volume.
    pub(crate) name: String,
    /// Change an existing volume that is detached, and write only what differs. Its former contents stay as a snapshot.
    #[arg(long, conflicts_with = "block_bytes")]
    pub(crate) update: bool,
    /// Read a stream of `rbd export-diff`, which creates the volume or changes it, and take the snapshot that the stream names.
    #[arg(long, conflicts_with_all = ["update", "format", "checksum", "length"])]
    pub(crate) diff: bool,
    #[command(flatten)]
    pub(crate) new: NewVolumeArgs,
    /// Logical block size that hosts see. Default: that of the image's partition table, otherwise 512.
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
    pub(crate) block_bytes: Option<u32>,
    /// raw, qcow2 or vmdk, with .gz, .xz or .zst for a packed file. Default: as the file's name says.
    #[arg(long)]
    pub(crate) format: Option<Format>,
    /// Verify the file against sha256:HEX, sha512:HEX or sha3-256:HEX.
    #[arg(long, value_name = "ALGORITHM:HEX")]
    pub(crate) checksum: Option<Checksum>,
    /// The exact length of the input. A pipe that ends earlier or later then fails the import.
    #[arg(long, value_name = "BYTES")]
    pub(crate) length: Option<u64>,
    /// Compute and print no checksums.
    #[arg(long, conflicts_with = "checksum")]
    pub(crate) no_checksum: bool,
    /// Import an image that looks incomplete or was not closed. Without --format, also import the bytes unchanged,
    /// whatever format they look like.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `weft volume export …`
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The volume or its snapshot. A volume is exported from a temporary snapshot.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) source: String,
    #[command(flatten)]
    pub(crate) image: ImageArgs,
    /// Write a stream for `rbd import-diff`, and not a raw image.
    #[arg(long)]
    pub(crate) diff: bool,
    /// Write only the changes since this snapshot of the volume.
    #[arg(long, value_name = "SNAPSHOT", requires = "diff")]
    pub(crate) since: Option<String>,
}

/// Where an export goes.
#[derive(Debug, Args)]
pub(crate) struct ImageArgs {
    /// The raw image to write, as a sparse file, or - for standard output.
    file: PathBuf,
    /// Compute and print no checksums.
    #[arg(long)]
    no_checksum: bool,
    /// Overwrite a file or block device that exists, unless it is in use.
    #[arg(long)]
    force: bool,
}

impl ImageArgs {
    /// Returns the destination, with the hold that keeps other users away from it. Standard output has no hold.
    pub(super) fn open(&self) -> Result<(ImageTarget<'_>, Option<Hold>)> {
        let is_piped = is_standard_stream(&self.file) || is_standard_output(&self.file);
        if is_piped && std::io::stdout().is_terminal() {
            return Err(Failure::new(
                Exit::Usage,
                "standard output is a terminal; name a file, or use a pipe",
            ));
        }
        let target = ImageTarget {
            path: if is_piped { Path::new("-") } else { &self.file },
            overwrite: self.force,
            no_checksum: self.no_checksum,
        };
        Ok((
            target,
            (!is_piped)
                .then(|| hold(&self.file, Use::Overwrite))
                .transpose()?,
        ))
    }
}

/// Says what an update in place has done.
pub(super) fn update_line(update: Option<&Updated>) -> String {
    update.map_or(String::new(), |update| {
        let former = update
            .former_snapshot
            .as_ref()
            .map(|name| format!("; the former contents are in snapshot {name}"));
        format!(
            "{} differed{}\n",
            format_bytes(update.written_bytes),
            former.unwrap_or_default()
        )
    })
}

/// Refuses the options for a new volume in a command that changes an existing one because of `flag`.
pub(super) fn check_no_options(options: &VolumeOptions, flag: &str) -> Result<()> {
    if *options == VolumeOptions::default() {
        return Ok(());
    }
    let text = format!("with {flag} the volume keeps its settings; leave out the options for a new volume");
    Err(Failure::new(Exit::Usage, text))
}

fn diff_text(diff: &Diff, verb: &str) -> String {
    let since = diff.since.as_ref().map_or("all data".to_owned(), |name| {
        format!("the changes since snapshot {name}")
    });
    let until = diff
        .snapshot
        .as_ref()
        .map(|name| format!(", up to snapshot {name}"));
    format!(
        "volume {}: {verb} {since}{}\n",
        diff.volume,
        until.unwrap_or_default()
    )
}

fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

/// Whether `path` is another name for standard output, such as /dev/stdout. No message may follow the image there.
fn is_standard_output(path: &Path) -> bool {
    let identity = |found: std::fs::Metadata| (found.dev(), found.ino());
    let output = std::io::stdout().as_fd().try_clone_to_owned();
    let output = output.and_then(|output| File::from(output).metadata());
    output.is_ok_and(|output| path.metadata().map(identity).ok() == Some(identity(output)))
}

fn open(path: &Path) -> weft_client::Result<File> {
    let file = if is_standard_stream(path) {
        std::io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(path)
    };
    file.map_err(|error| {
        Error::new(
            ErrorKind::Other,
            format!("cannot read {}: {error}", path.display()),
        )
    })
}

/// Keeps other users away from the image at `path`, and refuses an image that has one.
fn hold(path: &Path, purpose: Use) -> weft_client::Result<Hold> {
    let (verb, hint) = match purpose {
        Use::Read => (
            "import",
            "stop or unmount that user, or import a snapshot of the disk",
        ),
        Use::Overwrite => (
            "overwrite",
            "stop or unmount that user, or choose another destination",
        ),
    };
    weft_block::drive::image::hold(path, purpose).map_err(|error| {
        let message = format!("cannot {verb} {}: {error}", path.display());
        match error {
            HoldError::InUse(_) => Error::refused(message).with_hint(hint),
            HoldError::Io(_) => Error::new(ErrorKind::Other, message),
        }
    })
}

fn checksum_lines(sha256: Option<&String>, data_checksum: Option<&String>) -> String {
    let image = sha256.map(|sum| format!("SHA-256 of the image: {sum}\n"));
    let data = data_checksum.map(|sum| format!("checksum of the data: {sum}\n"));
    image.into_iter().chain(data).collect()
}

/// Opens the file at `path`, and returns it with the hold that keeps writers away.
fn open_held(path: &Path) -> weft_client::Result<(File, Option<Hold>)> {
    let file = open(path)?;
    let is_input = is_standard_stream(path);
    match hold(if is_input { Path::new("/dev/stdin") } else { path }, Use::Read) {
        // The caller may have opened the input with more rights than this process has.
        Err(error) if is_input && error.kind() == ErrorKind::Other => Ok((file, None)),
        held => Ok((file, Some(held?))),
    }
}

impl ImportArgs {
    fn label(&self) -> String {
        if is_standard_stream(&self.file) {
            "the input".to_owned()
        } else {
            self.file.display().to_string()
        }
    }

    fn source(&self) -> weft_client::Result<(ImageSource, Option<Hold>)> {
        let mut options = Options::default();
        options.format = self.format;
        options.force = self.force;
        options.checksum = self.checksum.clone();
        options.no_checksum = self.no_checksum;
        // Not /tmp, which is often in memory.
        let scratch = std::env::var_os("TMPDIR").filter(|path| !path.is_empty());
        options.scratch_directory = Some(scratch.map_or("/var/tmp".into(), PathBuf::from));
        let label = self.label();
        let (input, hold) = if label.starts_with("nbd") && label.contains("://") {
            // A server has decoded its image already.
            options.format = options.format.or("raw".parse().ok());
            let failure = |error| Error::new(ErrorKind::Other, format!("cannot read {label}: {error}"));
            (Input::nbd(&label).map_err(failure)?, None)
        } else {
            options.file_name = self
                .file
                .file_name()
                .map(|name| name.to_string_lossy().into_owned());
            let (file, hold) = open_held(&self.file)?;
            match self.length {
                Some(bytes) => (Input::Stream(Box::new(file), Some(bytes)), hold),
                None => (Input::File(file), hold),
            }
        };
        let block_bytes = self.block_bytes;
        Ok((
            ImageSource {
                label,
                input,
                options,
                block_bytes,
            },
            hold,
        ))
    }
}

impl Session {
    async fn import_diff(&self, args: ImportArgs) -> Result<()> {
        let (file, _hold) = open_held(&args.file)?;
        let source = DiffSource {
            label: args.label(),
            input: Box::new(file),
            block_bytes: args.block_bytes,
        };
        let new = args.new.options();
        let imported =
            watch(async |meter| diff::import(&self.client, &args.name, source, &new, meter).await).await?;
        self.output.one(&imported, |diff| diff_text(diff, "imported"));
        Ok(())
    }

    pub(super) async fn import(&self, args: ImportArgs) -> Result<()> {
        validate::name("volume name", &args.name)?;
        if args.diff {
            return self.import_diff(args).await;
        }
        let (source, _hold) = args.source()?;
        let name = &args.name;
        let new = args.new.options();
        let imported = if args.update {
            check_no_options(&new, "--update")?;
            watch(async |meter| image::update(&self.client, name, source, meter).await).await?
        } else {
            watch(async |meter| image::import(&self.client, name, source, &new, meter).await).await?
        };
        for warning in &imported.warnings {
            eprintln!("weft: warning: {}", weft_proto::nqn::escape(warning));
        }
        self.output.one(&imported, |imported| {
            let size = format_bytes(imported.bytes);
            format!(
                "volume {name} imported, {size}, from {}, with blocks of {} bytes\n",
                imported.format, imported.block_bytes
            ) + &update_line(imported.update.as_ref())
                + &checksum_lines(imported.sha256.as_ref(), imported.data_checksum.as_ref())
        });
        Ok(())
    }

    pub(super) async fn export(&self, args: ExportArgs) -> Result<()> {
        let (client, source) = (&self.client, &args.source);
        let (target, _hold) = args.image.open()?;
        let Reference { volume, snapshot } = Reference::parse(source)?;
        if args.diff {
            let since = args.since.as_deref();
            let diff = watch(async |meter| {
                diff::export(client, source, since, target.path, target.overwrite, meter).await
            })
            .await?;
            self.print_beside(target, &json!(diff), &diff_text(&diff, "exported"));
            return Ok(());
        }
        let exported = watch(async |meter| image::export(client, source, target, meter).await).await?;
        self.print_export(
            target,
            source,
            &exported,
            json!({ "volume": volume, "snapshot": snapshot }),
            "",
        );
        Ok(())
    }

    /// Prints `result` with the facts of `exported`, or a text that ends with `notes`.
    pub(super) fn print_export(
        &self,
        target: ImageTarget<'_>,
        source: &str,
        exported: &Exported,
        mut result: Value,
        notes: &str,
    ) {
        let Exported {
            bytes,
            block_bytes,
            sha256,
            data_checksum,
        } = exported;
        result["bytes"] = json!(bytes);
        result["block_bytes"] = json!(block_bytes);
        result["sha256"] = json!(sha256);
        result["data_checksum"] = json!(data_checksum);
        let text = format!(
            "{source} exported, {}, with blocks of {block_bytes} bytes\n",
            format_bytes(*bytes)
        );
        self.print_beside(
            target,
            &result,
            &(text + &checksum_lines(sha256.as_ref(), data_checksum.as_ref()) + notes),
        );
    }

    /// Prints a result, to standard error if standard output is `target`.
    fn print_beside(&self, target: ImageTarget<'_>, result: &Value, text: &str) {
        match (is_standard_stream(target.path), self.output.json) {
            (true, true) => eprintln!("{result}"),
            (true, false) => eprint!("{text}"),
            (false, _) => self.output.one(result, |_| text.to_owned()),
        }
    }
}
