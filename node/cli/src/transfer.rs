//! `weft volume import` and `weft volume export`.

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use weft_block::drive::image::{Hold, HoldError, Use};
use weft_client::{Error, ErrorKind, Reference, format_bytes, validate};
use weft_image::{Checksum, Format, Input, Options};
use weft_transfer::image::{self, ImageSource};

use super::exit::Exit;
use super::meter::watch;
use super::options::NewVolumeArgs;
use super::values::one_of;
use super::{Failure, Result, Session};

/// `weft volume import …`
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// An image or a block device, or - for standard input.
    pub(crate) file: PathBuf,
    /// Name of the new volume.
    pub(crate) name: String,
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
    /// The raw image to write, as a sparse file, or - for standard output.
    pub(crate) file: PathBuf,
    /// Compute and print no checksums.
    #[arg(long)]
    pub(crate) no_checksum: bool,
    /// Overwrite a file or block device that exists, unless it is in use.
    #[arg(long)]
    pub(crate) force: bool,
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

impl Session {
    pub(super) async fn import(&self, args: ImportArgs) -> Result<()> {
        let name = &args.name;
        validate::name("volume name", name)?;
        let mut options = Options::default();
        options.file_name = args
            .file
            .file_name()
            .map(|name| name.to_string_lossy().into_owned());
        options.format = args.format;
        options.force = args.force;
        options.checksum = args.checksum;
        options.no_checksum = args.no_checksum;
        // Not /tmp, which is often in memory.
        options.scratch_directory = Some(
            std::env::var_os("TMPDIR")
                .filter(|path| !path.is_empty())
                .map_or("/var/tmp".into(), PathBuf::from),
        );
        let file = open(&args.file)?;
        let is_input = is_standard_stream(&args.file);
        let _hold = match hold(
            if is_input {
                Path::new("/dev/stdin")
            } else {
                &args.file
            },
            Use::Read,
        ) {
            // The caller may have opened the input with more rights than this process has.
            Err(error) if is_input && error.kind() == ErrorKind::Other => None,
            held => Some(held?),
        };
        let source = ImageSource {
            label: if is_input {
                "the input".to_owned()
            } else {
                args.file.display().to_string()
            },
            input: match args.length {
                Some(bytes) => Input::Stream(Box::new(file), Some(bytes)),
                None => Input::File(file),
            },
            options,
            block_bytes: args.block_bytes,
        };
        let new = args.new.options();
        let imported =
            watch(async |meter| image::import(&self.client, name, source, &new, meter).await).await?;
        for warning in &imported.warnings {
            eprintln!("weft: warning: {}", weft_proto::nqn::escape(warning));
        }
        self.output.one(&imported, |imported| {
            let size = format_bytes(imported.bytes);
            format!(
                "volume {name} imported, {size}, from {}, with blocks of {} bytes\n",
                imported.format, imported.block_bytes
            ) + &checksum_lines(imported.sha256.as_ref(), imported.data_checksum.as_ref())
        });
        Ok(())
    }

    pub(super) async fn export(&self, args: ExportArgs) -> Result<()> {
        let ExportArgs {
            source,
            file,
            no_checksum,
            force,
        } = args;
        let is_piped = is_standard_stream(&file) || is_standard_output(&file);
        let file = if is_piped { PathBuf::from("-") } else { file };
        if is_piped && std::io::stdout().is_terminal() {
            return Err(Failure::new(
                Exit::Usage,
                "standard output is a terminal; name a file, or use a pipe",
            ));
        }
        let _hold = (!is_piped).then(|| hold(&file, Use::Overwrite)).transpose()?;
        let Reference { volume, snapshot } = Reference::parse(&source)?;
        let exported =
            watch(async |meter| image::export(&self.client, &source, &file, force, no_checksum, meter).await)
                .await?;
        let image::Exported {
            bytes,
            block_bytes,
            sha256,
            data_checksum,
        } = exported;
        let result = json!({
            "volume": volume, "snapshot": snapshot, "bytes": bytes, "block_bytes": block_bytes, "sha256": sha256,
            "data_checksum": data_checksum,
        });
        let text = format!(
            "{source} exported, {}, with blocks of {block_bytes} bytes\n",
            format_bytes(bytes)
        ) + &checksum_lines(sha256.as_ref(), data_checksum.as_ref());
        match (is_piped, self.output.json) {
            (true, true) => eprintln!("{result}"),
            (true, false) => eprint!("{text}"),
            (false, _) => self.output.one(&result, |_| text.clone()),
        }
        Ok(())
    }
}
