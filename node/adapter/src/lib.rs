//! `weft adapter`: serves the sockets of this server's guests, and reaches their volumes as an NVMe/TCP host with several
//! paths. So guests outlive agents (`docs/design/adapter.md`).
//!
//! - [`control`]: the requests of the command line; [`record`]: what is kept across restarts;
//! - `attachment`: one socket; `paths`: which nodes it connects to; `credentials`: its secrets and TLS;
//! - `handover`: passing all guests on to another process; `recovery`: what follows a panic; `metrics`.
//!
//! Everything runs on one thread.

mod attachment;
pub mod control;
mod credentials;
mod handover;
mod metrics;
mod options;
mod paths;
pub mod record;
mod recovery;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::LocalBoxFuture;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use weft_block::polling::{SPAN_DEFAULT, keep_awake};
use weft_common::config::{Account, GuestsConfig};
use weft_common::guest_socket::{self, SocketFile};
use weft_common::signals::Signals;
use weft_common::supervisor;
use weft_proto::nqn::Nqn;
use weft_state::secrets::SecretSet;

use attachment::Attachment;
use control::{Request, Status};
pub use metrics::METRICS;
pub use options::Options;
use record::{DataDir, Identity, Record, State};

/// Most attachments of an adapter. Each takes a few dozen file descriptors.
const ATTACHMENTS_MAX: usize = 1024;

/// How long an attach waits for its first path.
const CONNECT_WAIT: Duration = Duration::from_secs(15);

/// How long a control client may take to send its request.
const REQUEST_WAIT: Duration = Duration::from_secs(2);

struct Adapter {
    identity: Identity,
    data_dir: DataDir,
    sockets: GuestsConfig,
    /// By their sockets.
    attachments: RefCell<BTreeMap<PathBuf, Rc<Attachment>>>,
    /// Notified when an attachment has changed its record.
    changed: Rc<Notify>,
    control: UnixListener,
    /// Where this program was when it started.
    program: PathBuf,
    /// Why the last successor has failed.
    upgrade_error: RefCell<Option<String>>,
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
        let _ = writeln!(std::io::stderr(), "weft adapter: {error:#}");
        1
    })
}

async fn run(options: Options) -> anyhow::Result<()> {
    supervisor::install(|_| true);
    weft_common::process::raise_file_limit();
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
    let mut signals = Signals::listen()?;
    metrics::install();
    let program = handover::installed_binary().context("find the running program")?;
    let (data_dir, changed) = (DataDir::open(&options.data_dir)?, Rc::default());
    let control_path = std::path::absolute(&options.control_socket)?;
    let running = UnixStream::connect(&control_path).await.ok();
    let (identity, attachments, control, _control_file) = match running {
        Some(_) if !options.take_over => {
            bail!(
                "an adapter is running at {}; replace it with `weft adapter upgrade`, or with --take-over",
                control_path.display()
            )
        }
        Some(predecessor) => {
            let (identity, attachments, control) = handover::take(predecessor, &sockets, &changed).await?;
            (identity, attachments, control, SocketFile::adopt(&control_path))
        }
        None => {
            let State {
                identity,
                attachments,
                ..
            } = data_dir.lock_and_read(options.name.as_deref())?;
            let (control, file) = listen_for_control(&control_path)?;
            let restart = |record| Attachment::restart(record, &sockets, &changed);
            (
                identity,
                attachments
                    .into_iter()
                    .map(restart)
                    .collect::<anyhow::Result<_>>()?,
                control,
                Some(file),
            )
        }
    };
    let attachments = attachments
        .into_iter()
        .map(|attachment: Rc<Attachment>| (attachment.record().socket, attachment));
    let adapter = Rc::new(Adapter {
        identity,
        data_dir,
        sockets,
        attachments: RefCell::new(attachments.collect()),
        changed,
        control,
        program,
        upgrade_error: RefCell::default(),
    });
    tokio::task::spawn_local(keep_awake(SPAN_DEFAULT));
    // An adapter that has taken guests over must not fail any more.
    if let Err(error) = adapter.data_dir.wait_for_lock().await.and(adapter.save().await) {
        ensure!(!adapter.attachments.borrow().is_empty(), error);
        tracing::error!("cannot store the attachments: {error:#}");
    }
    if let Some(address) = options.metrics_listen {
        supervisor::spawn_local("metrics", metrics::serve(address, Rc::clone(&adapter)));
    }
    tracing::info!(name = adapter.identity.name, control = %control_path.display(), "adapter ready");
    weft_common::systemd::notify("READY=1");
    supervisor::spawn("watchdog", weft_common::systemd::feed_watchdog(|| async { true }));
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

async fn end_of_input() {
    let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ended = ended;
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink())
    });
    let _ = has_ended.await;
}

impl Adapter {
    fn all(&self) -> Vec<Rc<Attachment>> {
        self.attachments.borrow().values().cloned().collect()
    }

    fn state(&self) -> State {
        State::new(
            self.identity.clone(),
            self.all().iter().map(|attachment| attachment.record()).collect(),
        )
    }

    async fn save(&self) -> anyhow::Result<()> {
        self.data_dir.write(|| self.state()).await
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
            let reply = done.map(|()| self.status()).map_err(|error| format!("{error:#}"));
            let _ = tokio::time::timeout(REQUEST_WAIT, control::send(&mut stream, &reply)).await;
        }
    }

    fn status(&self) -> Status {
        Status {
            name: self.identity.name.clone(),
            id: self.identity.id,
            version: weft_common::version().to_owned(),
            process: std::process::id(),
            supports_tls: true,
            supports_rdma: true,
            upgrade_error: self.upgrade_error.borrow().clone(),
            attachments: self.all().iter().map(|attachment| attachment.status()).collect(),
        }
    }

    async fn attach(&self, record: Record) -> anyhow::Result<()> {
        let path = record.socket.clone();
        let known = self.attachments.borrow().get(&path).cloned();
        if let Some(known) = known {
            // The cluster asks for these secrets even if the other settings are refused.
            if known.record().host == record.host {
                self.set_secrets(&record.host, record.secrets.clone(), record.secrets_are_pending)
                    .await?;
            }
            known.update(record)?;
            return self.save().await;
        }
        ensure!(
            self.attachments.borrow().len() < ATTACHMENTS_MAX,
            "the adapter has {ATTACHMENTS_MAX} attachments, the most it can have; detach one"
        );
        if !record.transport.is_tcp() {
            weft_rdma::Verbs::check(None)?;
        }
        let attachment = Attachment::new(record, &self.changed)?;
        let listening = attachment::listen(&path, &self.sockets).await?;
        attachment.connect(CONNECT_WAIT).await?;
        self.attachments
            .borrow_mut()
            .insert(path.clone(), Rc::clone(&attachment));
        if let Err(error) = self.save().await {
            self.attachments.borrow_mut().remove(&path);
            return Err(error);
        }
        attachment.start(listening.0, Some(listening.1));
        tracing::info!(volume = attachment.record().volume, socket = %path.display(), "volume attached");
        Ok(())
    }

    async fn set_secrets(
        &self,
        host: &Nqn,
        secrets: SecretSet,
        secrets_are_pending: bool,
    ) -> anyhow::Result<()> {
        let known = self.all().into_iter().find(|known| known.record().host == *host);
        let known = known.with_context(|| format!("the adapter has no attachment {host}"))?;
        known.set_secrets(secrets, secrets_are_pending)?;
        self.save().await
    }

    async fn detach(&self, socket: &Path) -> anyhow::Result<()> {
        let attachment = self.attachments.borrow_mut().remove(socket);
        if let Some(attachment) = attachment {
            attachment.stop().await;
            tracing::info!(volume = attachment.record().volume, socket = %socket.display(), "volume detached");
        }
        self.save().await
    }
}
