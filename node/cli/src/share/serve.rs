//! `weft share serve`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use clap::Args;
use weft_common::signals::Signals;
use weft_common::systemd;
use weft_share::{Options, Service};

use crate::Result;
use crate::mount::ConnectionArgs;

/// The options of `weft share serve`.
#[derive(Debug, Args)]
#[command(mut_arg("state_dir", |arg| arg.default_value("/run/weft-share").help("The directory in which shares are mounted.")))]
pub(crate) struct ServeArgs {
    /// The configuration file of this server's agent.
    #[arg(long, value_name = "FILE", default_value = "/etc/weft/agent.toml")]
    config: PathBuf,
    /// The NFS server. Default: /opt/weft/ganesha/ganesha.nfsd if that exists, otherwise ganesha.nfsd on the path.
    #[arg(long, value_name = "PROGRAM")]
    ganesha: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn run(args: ServeArgs) -> Result<()> {
    crate::mount::check_root("shares")?;
    let data_dir = weft_common::config::Config::load(&args.config)?.data_dir;
    let host = args.connection.host()?;
    weft_common::process::raise_file_limit();
    weft_common::process::join_io_path();
    let mut signals = Signals::listen()?;
    let service = Service::start(Options {
        data_dir,
        directory: args.connection.state_dir,
        ganesha: args.ganesha,
        host,
    })?;
    systemd::notify("READY=1");
    let [stop, is_alive] = [false, true].map(|value| Arc::new(AtomicBool::new(value)));
    let (finished, has_finished) = tokio::sync::oneshot::channel();
    let (stopped, alive) = (Arc::clone(&stop), Arc::clone(&is_alive));
    // Not a blocking task, for which the runtime would wait after a second signal.
    std::thread::spawn(move || {
        service.run(&stopped, || alive.store(true, Ordering::Relaxed));
        finished.send(())
    });
    tokio::task::spawn_local(systemd::feed_watchdog(move || {
        std::future::ready(is_alive.swap(false, Ordering::Relaxed))
    }));
    let signalled = async {
        tracing::info!(
            "{} received; moving the shares (a second signal exits at once)",
            signals.next().await
        );
        systemd::notify("STOPPING=1");
        stop.store(true, Ordering::Relaxed);
        signals.next().await
    };
    tokio::select! {
        ended = has_finished => Ok(ended.ok().context("the share service has failed; start it again")?),
        _ = signalled => Ok(()),
    }
}
