//! Read-only mounts of backups and snapshots. A process in the background serves each, until it is unmounted.

use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::Context as _;
use serde_json::json;
use weft_client::{ByteRange, Error, ErrorKind};
use weft_host::view::{self, Mounted, Request};
use weft_transfer::Observer as _;
use weft_transfer::export::Export;

use super::exit::Exit;
use super::meter::{Meter, watch};
use super::mount::MountArgs;
use super::{Failure, Result, Session};

/// The program name of the process in the background. Its arguments are those of the command.
const SERVER: &str = "weft-view";

/// Starts the process that mounts and serves a view at `directory`, and waits for the mount. Returns `false` in that process.
pub(super) fn start_server(directory: &Path) -> Result<bool> {
    let mut arguments = std::env::args_os();
    if arguments.next().is_some_and(|program| program == SERVER) {
        return Ok(false);
    }
    view::check_ready(directory)?;
    let start = || {
        let (mut own, theirs) = UnixStream::pair()?;
        let mut server = std::process::Command::new("/proc/self/exe")
            .arg0(SERVER)
            .args(arguments)
            .stdin(OwnedFd::from(theirs))
            .process_group(0)
            .spawn()?;
        let is_mounted = own.read(&mut [0])? > 0;
        (!is_mounted).then(|| server.wait()).transpose()
    };
    match start().context("cannot start the process that serves the mount")? {
        None => Ok(true),
        Some(status) => Err(Failure::Verdict(
            status.code().map_or(Exit::Failed.code(), |code| code as u8),
        )),
    }
}

/// Lets the command that has started this process return, and lets go of its output.
fn release_command() -> std::io::Result<()> {
    std::io::stdout().flush()?;
    let nowhere = std::fs::File::create("/dev/null")?;
    rustix::stdio::dup2_stdout(&nowhere)?;
    rustix::stdio::dup2_stderr(&nowhere)?;
    Ok(rustix::io::write(std::io::stdin(), &[1]).map(drop)?)
}

impl Session {
    /// Serves the view of `source`, which is a `noun`, until it is unmounted.
    pub(super) async fn serve_view(
        &self,
        (noun, source): (&str, &str),
        request: Request,
        read: impl AsyncFnMut(Range<u64>) -> anyhow::Result<Vec<u8>>,
        meter: &Meter,
    ) -> weft_client::Result<()> {
        let directory = request.directory.to_string_lossy().into_owned();
        let report = |Mounted { kind, partition }: &Mounted| {
            let result =
                json!({ noun: source, "directory": directory, "filesystem": kind, "partition": partition });
            let place = partition.map_or(String::new(), |number| format!(" in partition {number}"));
            self.output.one(&result, |_| {
                format!("{noun} {source} is mounted read-only at {directory} ({kind}{place}); `umount` ends that\n")
            });
            Ok(release_command()?)
        };
        let served = view::serve(request, read, report, meter.interrupted()).await;
        served.map_err(|error| {
            Error::new(
                ErrorKind::Other,
                format!("cannot mount {noun} {source}: {error:#}"),
            )
        })
    }

    /// Mounts a snapshot, or a temporary snapshot of a volume.
    pub(super) async fn mount_snapshot(&self, args: MountArgs) -> Result<()> {
        if args.mkfs.is_some() || args.persistent || weft_host::filesystem::has_option(&args.options, "rw") {
            let text = "a snapshot or a partition is mounted read-only, and not at boot; to write, use a clone or `weft volume map`";
            return Err(Failure::new(Exit::Usage, text));
        }
        if start_server(&args.directory)? {
            return Ok(());
        }
        watch(async |meter| {
            let export = Export::new(&self.client, &args.name).await?;
            let serve = async {
                let contents = export.open().await?;
                let request = Request {
                    bytes: contents.size_bytes(),
                    block_bytes: export.block_bytes,
                    partition: args.partition,
                    directory: args.directory,
                    options: args.options,
                };
                let read = async |Range { start: offset, end }| {
                    Ok(contents
                        .read(ByteRange {
                            offset,
                            length: end - offset,
                        })
                        .await?)
                };
                self.serve_view(("volume", &args.name), request, read, meter)
                    .await
            };
            let served = serve.await;
            export.end().await;
            served
        })
        .await
    }
}
