//! `weft adapter`: serves the sockets of this server's guests, and reaches their volumes as an NVMe/TCP host with several
//! paths. So guests outlive agents (`docs/design/adapter.md`).
//!
//! - [`control`]: the requests of the command line; [`record`]: what is kept across restarts;
//! - `attachment`: one socket; `paths`: which nodes it connects to; `credentials`: its secrets and TLS;
//! - `management`: the requests of administrators over the network;
//! - `handover`: passing all guests on to another process; `recovery`: what follows a panic; `metrics`.
//!
//! The first thread takes requests and keeps the records. `workers` serve the attachments.

mod attachment;
pub mod control;
mod credentials;
mod handover;
mod management;
mod metrics;
mod options;
mod paths;
pub mod record;
mod recovery;
mod workers;

use std::cell::RefCell;
use std::io::Write as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::LocalBoxFuture;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, Notify};
use weft_common::config::{Account, GuestsConfig};
use weft_common::guest_socket::{self, SocketFile};
use weft_common::signals::Signals;
use weft_common::supervisor;
use weft_proto::nqn::Nqn;
use weft_state::secrets::SecretSet;

use attachment::Attachment;
use control::{Request, Status};
use management::Management;
pub use metrics::METRICS;
pub use options::{ManagementOptions, Options};
use record::{DataDir, Identity, Record, State};
pub use workers::THREADS_MAX;
use workers::Workers;

/// Most attachments of an adapter. Each takes a few dozen file descriptors.
const ATTACHMENTS_MAX: usize = 1024;

/// How long an attach waits for its first path.
const CONNECT_WAIT: Duration = Duration::from_secs(15);

/// How long a control client may take to send its request.
const REQUEST_WAIT: Duration = Duration::from_secs(2);

/// The interval between attempts to listen at a TCP address, and how many may fail before that is logged.
const LISTEN_INTERVAL: Duration = Duration::from_millis(100);
const LISTEN_ATTEMPTS_UNLOGGED: u64 = 10;

struct Adapter {
    identity: Identity,
    data_dir: DataDir,
    sockets: GuestsConfig,
    workers: Workers,
    /// Notified when an attachment has changed its record.
    changed: Arc<Notify>,
    control: UnixListener,
    /// Where this program was when it started.
    program: PathBuf,
    /// Why the last successor has failed.
    upgrade_error: RefCell<Option<String>>,
    management: Option<Rc<Management>>,
    /// Held for each request, so that they run one at a time.
    turn: Mutex<()>,
}

/// Runs the adapter until it is shut down or has passed its guests on. Returns the exit code.
// Not inlined: the caller's crate would compile the adapter again, optimised for size.
#[inline(never)]
pub fn main(options: Options) -> LocalBoxFuture<'static, u8> {
    tracing::info!(
        version = weft_common::version(),
        process = std::process::id(),
        "adapter starting"
    );
    Box::pin(async {
        let Err(error) = run(options).await else { return 0 };
        let message = weft_proto::nqn::escape(&format!("{error:#}"));
        let _ = writeln!(std::io::stderr(), "weft adapter: {message}");
        1
    })
}

async fn run(options: Options) -> anyhow::Result<()> {
    supervisor::install(|_| true);
    weft_common::process::raise_file_limit();
    weft_common::resident::lock_code();
    // The data directory holds secrets.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let sockets = GuestsConfig {
        socket_owner: options.socket_owner.clone().map(Account::Name),
        socket_group: options.socket_group.clone().map(Account::Name),
        socket_mode: options.socket_mode.clone(),
        ..GuestsConfig::default()
    };
    let mode = &options.socket_mode;
    sockets
        .mode()
        .ok()
        .with_context(|| format!("--socket-mode is {mode:?}, expected octal permissions such as 0660"))?;
    let management = options
        .management
        .as_deref()
        .cloned()
        .map(Management::new)
        .transpose()?;
    let mut signals = Signals::listen()?;
    metrics::install();
    let program = handover::installed_binary().context("find the running program")?;
    let data_dir = DataDir::open(&options.data_dir)?;
    let changed = Arc::default();
    let threads = options.threads;
    ensure!(
        (1..=THREADS_MAX).contains(&threads),
        "--threads is {threads}, expected 1 to {THREADS_MAX}"
    );
    let workers = Workers::start(threads.into())?;
    let control_path = std::path::absolute(&options.control_socket)?;
    let running = UnixStream::connect(&control_path).await.ok();
    let (identity, control, _control_file) = match running {
        Some(_) if !options.take_over => {
            bail!(
                "an adapter is running at {}; replace it with `weft adapter upgrade`, or with --take-over",
                control_path.display()
            )
        }
        Some(predecessor) => {
            let (identity, control) = handover::take(predecessor, &workers, &sockets, &changed).await?;
            (identity, control, SocketFile::adopt(&control_path))
        }
        None => {
            let State {
                identity,
                attachments,
                ..
            } = data_dir.lock_and_read(options.name.as_deref())?;
            let (control, file) = listen_for_control(&control_path)?;
            for record in attachments {
                let sockets = sockets.clone();
                let changed = Arc::clone(&changed);
                let restart = async move || Ok((Attachment::restart(record, &sockets, &changed)?, ()));
                workers.add(restart).await?;
            }
            (identity, control, Some(file))
        }
    };
    let adapter = Rc::new(Adapter {
        identity,
        data_dir,
        sockets,
        workers,
        changed,
        control,
        program,
        upgrade_error: RefCell::default(),
        management: management.clone(),
        turn: Mutex::default(),
    });
    // An adapter that has taken guests over must not fail any more.
    if let Err(error) = adapter.data_dir.wait_for_lock().await.and(adapter.save().await) {
        ensure!(adapter.workers.attachments() > 0, error);
        tracing::error!("cannot store the attachments: {error:#}");
    }
    if let Some(address) = options.metrics_listen {
        supervisor::spawn_local("metrics", metrics::serve(address, Rc::clone(&adapter)));
    }
    if let Some(management) = management {
        supervisor::spawn_local("management", management.serve(Rc::clone(&adapter)));
    }
    tracing::info!(name = adapter.identity.name, control = %control_path.display(), "adapter ready");
    weft_common::systemd::notify("READY=1");
    let watched = Rc::clone(&adapter);
    supervisor::spawn_local("watchdog", async move {
        weft_common::systemd::feed_watchdog(async || watched.workers.each(|_| ()).await.is_ok()).await;
    });
    tokio::select! {
        failed = adapter.serve_control() => failed?,
        () = adapter.save_changes() => {}
        error = recovery::run(&adapter) => return Err(error),
        signal = signals.next() => tracing::info!(by = signal, "shutdown requested; adapter exiting"),
        () = end_of_input(), if options.exit_with_stdin => {}
    }
    Ok(())
}

fn listen_for_control(path: &Path) -> anyhow::Result<(UnixListener, SocketFile)> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    guest_socket::bind(path, &GuestsConfig::default(), false)
}

/// Listens as soon as the address is free, which a predecessor may still have. Guests are served meanwhile.
async fn listen_when_free(
    address: std::net::SocketAddr,
    what: &str,
    failed: impl Fn(String),
) -> tokio::net::TcpListener {
    let mut attempts = 0;
    loop {
        match tokio::net::TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => {
                if attempts == LISTEN_ATTEMPTS_UNLOGGED {
                    tracing::error!(%address, %error, "cannot serve {what}; will retry");
                }
                failed(format!("cannot listen at {address}: {error}"));
            }
        }
        attempts += 1;
        tokio::time::sleep(LISTEN_INTERVAL).await;
    }
}

async fn end_of_input() {
    let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ended = ended;
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink())
    });
    let _ = has_ended.await;
}

impl Adapter {
    async fn records(&self) -> anyhow::Result<Vec<Record>> {
        self.workers.each(|attachment| attachment.record()).await
    }

    async fn state(&self) -> anyhow::Result<State> {
        Ok(State::new(self.identity.clone(), self.records().await?))
    }

    async fn save(&self) -> anyhow::Result<()> {
        self.data_dir.write(self.state()).await
    }

    async fn save_changes(&self) {
        loop {
            self.changed.notified().await;
            if let Err(error) = self.save().await {
                tracing::warn!("cannot store a volume's new size or paths: {error:#}");
            }
        }
    }

    /// Handles one request at a time.
    async fn serve_control(self: &Rc<Self>) -> anyhow::Result<()> {
        let listener = tokio::net::UnixListener::from_std(self.control.try_clone()?)?;
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let Ok(Ok(request)) =
                tokio::time::timeout(REQUEST_WAIT, control::receive::<serde_json::Value>(&mut stream)).await
            else {
                continue;
            };
            let _turn = self.turn.lock().await;
            let done = match serde_json::from_value(request) {
                Err(error) => Err(anyhow::anyhow!(
                    "the adapter does not understand the request ({error}); run `weft adapter upgrade`"
                )),
                Ok(Request::Status) => Ok(()),
                Ok(Request::Attach(record)) => self.attach(*record).await,
                Ok(Request::SetSecrets {
                    host,
                    secrets,
                    secrets_are_pending,
                }) => self.set_secrets(&host, secrets, secrets_are_pending).await,
                Ok(Request::Detach { socket }) => self.detach(&socket).await,
                Ok(Request::Upgrade) => handover::start_successor(self, &self.program).map(drop),
                Ok(Request::TakeOver { version }) => {
                    let error = format!("{:#}", handover::give(self, stream, version).await);
                    tracing::error!("the guests stay with this adapter: {error}");
                    self.upgrade_error.replace(Some(error));
                    continue;
                }
            };
            let reply = async {
                done?;
                self.status().await
            };
            let reply = reply.await.map_err(|error| format!("{error:#}"));
            let _ = tokio::time::timeout(REQUEST_WAIT, control::send(&mut stream, &reply)).await;
        }
    }

    async fn status(&self) -> anyhow::Result<Status> {
        let mut attachments = self.workers.each(|attachment| attachment.status()).await?;
        for attachment in &mut attachments {
            attachment.thread = self.workers.thread_of(&attachment.socket).unwrap_or_default();
        }
        Ok(Status {
            name: self.identity.name.clone(),
            id: self.identity.id,
            version: weft_common::version().to_owned(),
            process: std::process::id(),
            supports_tls: true,
            supports_rdma: true,
            threads: self.workers.threads(),
            upgrade_error: self.upgrade_error.borrow().clone(),
            management: self.management.as_ref().map(|management| management.status()),
            attachments,
        })
    }

    async fn attach(&self, record: Record) -> anyhow::Result<()> {
        let path = record.socket.clone();
        if self.workers.thread_of(&path).is_some() {
            let update = async move |known: Rc<Attachment>| {
                // The cluster asks for these secrets even if the other settings are refused.
                if known.record().host == record.host {
                    known.set_secrets(record.secrets.clone(), record.secrets_are_pending)?;
                }
                known.update(record)
            };
            let updated = self.workers.with(&path, update).await;
            return updated.and(self.save().await);
        }
        ensure!(
            self.workers.attachments() < ATTACHMENTS_MAX,
            "the adapter has {ATTACHMENTS_MAX} attachments, the most it can have; detach one"
        );
        if !record.transport.is_tcp() {
            weft_rdma::Verbs::check(None)?;
        }
        let volume = record.volume.clone();
        let sockets = self.sockets.clone();
        let changed = Arc::clone(&self.changed);
        let connect = async move || {
            let attachment = Attachment::new(record, &changed)?;
            let listening = attachment::listen(attachment.record(), &sockets).await?;
            attachment.connect(CONNECT_WAIT).await?;
            Ok((attachment, listening))
        };
        let (listener, file) = self.workers.add(connect).await?;
        if let Err(error) = self.save().await {
            self.workers.remove(&path).await?;
            return Err(error);
        }
        let start = async move |attachment: Rc<Attachment>| {
            attachment.start(listener, Some(file));
            Ok(())
        };
        self.workers.with(&path, start).await?;
        tracing::info!(volume, socket = %path.display(), "volume attached");
        Ok(())
    }

    async fn set_secrets(
        &self,
        host: &Nqn,
        secrets: SecretSet,
        secrets_are_pending: bool,
    ) -> anyhow::Result<()> {
        let known = self
            .records()
            .await?
            .into_iter()
            .find(|known| known.host == *host);
        let known = known.with_context(|| format!("the adapter has no attachment {host}"))?;
        let set = async move |known: Rc<Attachment>| known.set_secrets(secrets, secrets_are_pending);
        self.workers.with(&known.socket, set).await?;
        self.save().await
    }

    async fn detach(&self, socket: &Path) -> anyhow::Result<()> {
        if let Some(volume) = self.workers.remove(socket).await? {
            tracing::info!(volume, socket = %socket.display(), "volume detached");
        }
        self.save().await
    }
}
