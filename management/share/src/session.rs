//! One attachment of a share on this machine, from the attach to the unmount, on a thread of its own.
//!
//! Any step may wait for the volume for ever. So the [service](crate::service) watches each session, and cuts it off or aborts it.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use weft_client::Authentication;
use weft_client::share_protocol::{Duty, Request};
use weft_host::{Target, check, filesystem, mounts, trim};
use weft_proto::fabrics::TransportType;
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;
use weft_security::machine;
use weft_state::hosts::{Network, Proof};
use weft_state::shares::{SERVER_PREFIX, ShareChange, ShareReport};

use crate::disk::{self, Disk, Handover};
use crate::exposure::{self, Floating, Port};
use crate::ganesha::{self, Ganesha, Settings};
use crate::service::Machine;
use crate::{lock, peers};

/// The pause between two looks at the duty.
const POLL: Duration = Duration::from_millis(20);

/// The interval of the checks of a share that is served.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The volume is read once the leader has not confirmed this node for this long. Agents report once a second.
const READ_AFTER: Duration = Duration::from_millis(1500);

/// How long NFS-Ganesha may take to start, or go without a reply while the volume replies. Guessed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A server that has not replied for this long no longer counts as serving.
const SLOW_REPLY: Duration = Duration::from_secs(5);
const SILENT: &str = "NFS-Ganesha does not reply";

const SHUT_DOWN: &str = "the file system has shut down, and the kernel's log says why";

/// How long another machine with the share's address may take to reply. Guessed, for a local network. The shorter time adds to each failover.
const NEW_ADDRESS_PATIENCE: Duration = Duration::from_secs(1);
const KNOWN_ADDRESS_PATIENCE: Duration = Duration::from_millis(250);

/// A session fails if NFS-Ganesha ends this often within [`CRASH_WINDOW`], so that another node can try.
const CRASHES_MAX: usize = 3;
const CRASH_WINDOW: Duration = Duration::from_secs(60);

/// What a session and the service both use.
pub(crate) struct Post {
    pub(crate) report: ShareReport,
    /// What the session waits for, and since when.
    pub(crate) step: Option<(&'static str, Instant)>,
    /// The public name under which the volume is attached, once the former hosts are fenced.
    pub(crate) host: Option<Nqn>,
    /// When the last read that succeeded was sent.
    pub(crate) read_at: Option<Instant>,
    pub(crate) ganesha: Option<Ganesha>,
    /// Since when the session has had to end.
    pub(crate) ending_since: Option<Instant>,
    /// The service has stopped NFS-Ganesha, because nothing confirms that this machine still has the volume.
    pub(crate) is_cut_off: bool,
    pub(crate) has_served: bool,
}

impl Post {
    pub(crate) fn new(generation: u64, problem: Option<String>) -> Self {
        Self {
            report: ShareReport {
                generation,
                problem,
                ..ShareReport::default()
            },
            step: None,
            host: None,
            read_at: None,
            ganesha: None,
            ending_since: None,
            is_cut_off: false,
            has_served: false,
        }
    }
}

pub(crate) struct Session {
    machine: Arc<Machine>,
    post: Arc<Mutex<Post>>,
    id: VolumeId,
    /// The duty as it was at the start. The clients and the size are read again.
    duty: Duty,
    /// The volume's UUID, which names the connection and the directory.
    key: String,
    directory: PathBuf,
    ganesha: PathBuf,
}

/// The list of clients that NFS-Ganesha was given last.
struct Loaded {
    clients_digest: u64,
    since: Instant,
}

/// The service has asked the session to end.
#[derive(Debug)]
struct Ended;

impl std::fmt::Display for Ended {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the share has left this node")
    }
}

impl std::error::Error for Ended {}

impl Session {
    pub(crate) fn new(
        machine: Arc<Machine>,
        post: Arc<Mutex<Post>>,
        id: VolumeId,
        duty: Duty,
        ganesha: PathBuf,
    ) -> Self {
        let key = hex::encode(duty.uuid);
        Self {
            directory: machine.directory.join(&key),
            machine,
            post,
            id,
            duty,
            key,
            ganesha,
        }
    }

    fn post(&self) -> MutexGuard<'_, Post> {
        lock(&self.post)
    }

    fn begin(&self, step: &'static str) {
        self.post().step = Some((step, Instant::now()));
    }

    /// Returns the present duty, or [`Ended`].
    fn duty(&self) -> anyhow::Result<Duty> {
        let duty = self
            .machine
            .agent
            .duty(self.id)
            .filter(|duty| duty.continues(&self.duty));
        Ok(duty.filter(|_| self.post().ending_since.is_none()).ok_or(Ended)?)
    }

    /// Serves the share until the session has to end or fails, and removes everything again.
    pub(crate) fn run(self) {
        let name = &self.duty.name;
        if let Err(error) = self.attach_and_serve()
            && !error.is::<Ended>()
            && self.post().ending_since.is_none()
        {
            let problem = format!("{error:#}");
            if self.post().report.problem.replace(problem.clone()).as_ref() != Some(&problem) {
                tracing::warn!(share = name, "cannot serve the share: {problem}");
            }
        }
        self.post().ending_since.get_or_insert_with(Instant::now);
        self.begin("the volume to be unmounted");
        self.stop_server();
        while let Err(error) = self.machine.unmount(&self.key) {
            tracing::warn!(share = name, "cannot unmount the share; retrying: {error:#}");
            std::thread::sleep(CHECK_INTERVAL);
        }
        // Otherwise the host would connect again after the release, and count as an intruder.
        let _ = self.machine.host.abort(&self.key);
        self.machine.release_if_asked(self.id, self.duty.generation);
        if let Err(error) = self.machine.disconnect(&self.key) {
            tracing::warn!(share = name, "cannot disconnect the share's volume: {error:#}");
        }
    }

    fn attach_and_serve(&self) -> anyhow::Result<()> {
        self.expose(None, Vec::new())?;
        let device = self.attach()?;
        self.begin("the file system to be mounted");
        disk::format_if_empty(&device, || {
            self.machine.agent.request(&Request::DataRanges(self.id))
        })?;
        let disk = Disk::mount(&device, &self.directory.join("mount"), &self.key)?;
        let mut handover = disk.handover();
        disk.forget_lost_server(&handover)
            .context("cannot read the clients' records")?;
        let floating = self.duty.address.map(Floating::new).transpose()?;
        if let Some(floating) = &floating {
            floating.check_not_permanent()?;
            if handover.address != self.duty.address {
                floating.check_unused(NEW_ADDRESS_PATIENCE, false)?;
            }
        }
        handover.address = self.duty.address;
        handover.agent = self.duty.agent;
        handover.machine = exposure::addresses();
        let served = self.keep_serving(&disk, &device, floating.as_ref(), &mut handover);
        if served.as_ref().is_err_and(anyhow::Error::is::<Ended>) {
            // Clients go on while most of the cache is written. After an abort both steps fail, and the successor recovers.
            let _ = mounts::sync(&disk.root);
            self.stop_server();
            let _ = disk.leave(&Handover {
                agent: None,
                ..handover
            });
        }
        served
    }

    /// Attaches and connects the volume under a new name. The writes that an earlier session has left in a queue can never land.
    fn attach(&self) -> anyhow::Result<PathBuf> {
        self.begin("the former server to be fenced");
        let plain: Nqn = format!("{SERVER_PREFIX}{}", self.duty.node).parse()?;
        let own = plain.with_key(&rand::random::<[u8; 32]>(), "")?;
        let authentication = if self.machine.host.can_authenticate(TransportType::Tcp) {
            Authentication::Secret
        } else {
            let routed = self
                .duty
                .paths
                .iter()
                .filter_map(|path| machine::address_towards(*path).ok());
            Authentication::From(routed.map(Network::from).collect())
        };
        let proof = authentication.proof().unwrap_or(Proof::Declined);
        let secret = match &proof {
            Proof::Secret(secret) => Some(secret.expose().to_owned()),
            Proof::From(_) | Proof::Declined => None,
        };
        let host = own.public();
        let generation = self.duty.generation;
        self.machine.change(
            self.id,
            ShareChange::Attach {
                generation,
                host: host.clone(),
                proof,
            },
        )?;
        let duty = loop {
            let duty = self.duty()?;
            if duty.is_fenced && duty.host.as_ref() == Some(&host) {
                break duty;
            }
            std::thread::sleep(POLL);
        };
        self.post().host = Some(host);
        self.begin("the volume to be connected");
        let target = Target {
            subnqn: duty.subnqn,
            host: own,
            addresses: duty.paths,
            transport: TransportType::Tcp,
            dhchap_secret: secret.filter(|_| duty.has_secret),
            dhchap_ctrl_secret: None,
            io_queues: None,
            is_read_only: false,
            digests: None,
            is_raw: false,
        };
        self.machine.host.connect(&self.key, &target)
    }

    /// Runs NFS-Ganesha, and starts it again after a crash or a cut.
    fn keep_serving(
        &self,
        disk: &Disk,
        device: &Path,
        floating: Option<&Floating>,
        handover: &mut Handover,
    ) -> anyhow::Result<()> {
        let mut crashes = Vec::new();
        loop {
            self.start_server(disk, floating, handover)?;
            let end = self.supervise(disk, device, floating, handover)?;
            self.stop_server();
            if self.post().is_cut_off {
                continue;
            }
            tracing::warn!(share = self.duty.name, "{end}; starting it again");
            crashes.retain(|at: &Instant| at.elapsed() < CRASH_WINDOW);
            crashes.push(Instant::now());
            ensure!(crashes.len() < CRASHES_MAX, "{end}");
        }
    }

    fn settings<'a>(&'a self, disk: &'a Disk, duty: &'a Duty) -> Settings<'a> {
        Settings {
            id: &self.key,
            endpoint: duty.endpoint,
            data: &disk.data,
            records: &disk.state,
            clients: &duty.clients,
        }
    }

    fn expose(&self, floating: Option<&Floating>, clients: Vec<Network>) -> anyhow::Result<()> {
        let port = Port {
            endpoint: self.duty.endpoint,
            floating: floating.cloned(),
            clients,
        };
        // The service cuts a session off under the same lock.
        let mut exposure = lock(&self.machine.exposure);
        if self.post().is_cut_off {
            return Ok(());
        }
        exposure.set(self.id, Some(port))
    }

    fn start_server(
        &self,
        disk: &Disk,
        floating: Option<&Floating>,
        handover: &mut Handover,
    ) -> anyhow::Result<()> {
        self.begin("the volume to reply");
        disk.free_reserve().context("cannot remove the share's reserve")?;
        // The clock covers a volume that was reverted to an earlier epoch.
        handover.epoch = (handover.epoch + 1).max(weft_client::unix_now());
        disk.leave(handover)?;
        // The share may have been away for long, and a promoted replica may have taken the address.
        if let Some(floating) = floating {
            floating.check_unused(KNOWN_ADDRESS_PATIENCE, true)?;
        }
        self.confirm_access(disk)?;
        let duty = self.duty()?;
        self.post().is_cut_off = false;
        self.begin("NFS-Ganesha to start");
        self.expose(floating, Vec::new())?;
        let started = Ganesha::start(
            &self.ganesha,
            &self.directory,
            &self.settings(disk, &duty),
            handover.epoch,
            &duty.name,
        )?;
        self.post().ganesha = Some(started);
        let began = Instant::now();
        while !ganesha::replies(duty.endpoint, CHECK_INTERVAL) {
            self.duty()?;
            self.confirm_access_if_due(disk)?;
            if self.post().is_cut_off {
                return Ok(());
            }
            self.server_end()
                .map_or(Ok(()), |end| Err(anyhow::Error::msg(end)))?;
            ensure!(
                began.elapsed() < REPLY_TIMEOUT,
                "NFS-Ganesha does not reply at {}",
                duty.endpoint
            );
            std::thread::sleep(POLL);
        }
        self.expose(floating, duty.clients.keys().copied().collect())?;
        floating.iter().for_each(|floating| floating.announce());
        let mut post = self.post();
        post.step = None;
        post.report.connected = handover.peers.iter().map(|peer| *peer.ip()).collect();
        post.has_served = true;
        post.report.problem = None;
        post.report.clients_digest = duty.clients_digest;
        post.report.is_serving = !post.is_cut_off;
        tracing::info!(share = duty.name, endpoint = %duty.endpoint, "serving the share");
        Ok(())
    }

    /// Follows the duty until NFS-Ganesha has to be started again, and returns why.
    fn supervise(
        &self,
        disk: &Disk,
        device: &Path,
        floating: Option<&Floating>,
        handover: &mut Handover,
    ) -> anyhow::Result<String> {
        let former_peers = handover.peers.clone();
        let mut awaited = former_peers.clone();
        let started = Instant::now();
        let mut replied_at = started;
        let mut wakes = [100, 400, 1200, 2500]
            .map(Duration::from_millis)
            .into_iter()
            .peekable();
        let mut check_due = started;
        let mut loaded = Loaded {
            clients_digest: self.post().report.clients_digest,
            since: started,
        };
        loop {
            let duty = self.duty()?;
            if self.post().is_cut_off {
                return Ok(String::new());
            }
            if let Some(end) = self.server_end() {
                return Ok(end);
            }
            // Until the server is stopped, a file system that has shut down gives clients errors.
            if check::has_shut_down(&disk.root) {
                bail!(SHUT_DOWN);
            }
            self.confirm_access_if_due(disk)?;
            if !self.follow_clients(disk, &duty, floating, &mut loaded)? {
                return Ok("NFS-Ganesha has not read the list of clients".to_owned());
            }
            // A client's reply needs the announcement of the address, which may be lost or late.
            if floating.is_some() && wakes.next_if(|after| started.elapsed() >= *after).is_some() {
                let unseen = &former_peers - &peers::connected(duty.endpoint)?;
                if let Err(error) = peers::wake(duty.endpoint, &unseen) {
                    tracing::warn!(share = duty.name, %error, "cannot wake the former server's clients");
                }
            }
            if Instant::now() >= check_due {
                self.check_disk(disk, device, &duty)?;
                if started.elapsed() > ganesha::GRACE_PERIOD {
                    awaited.clear();
                    // On a full file system this succeeds once a client has removed files.
                    let _ = disk.take_reserve();
                }
                self.note_peers(disk, handover, &mut awaited)?;
                if ganesha::replies(duty.endpoint, CHECK_INTERVAL / 2) || !self.is_volume_quick(disk)? {
                    replied_at = Instant::now();
                    self.report_silence(false);
                } else if replied_at.elapsed() > REPLY_TIMEOUT {
                    return Ok(SILENT.to_owned());
                } else if replied_at.elapsed() > SLOW_REPLY {
                    self.report_silence(true);
                }
                check_due = Instant::now() + CHECK_INTERVAL;
            }
            std::thread::sleep(2 * POLL);
        }
    }

    fn report_silence(&self, is_silent: bool) {
        let mut post = self.post();
        post.report.is_serving = !is_silent && !post.is_cut_off && post.ending_since.is_none();
        if is_silent {
            post.report.problem = Some(SILENT.to_owned());
        } else {
            post.report.problem.take_if(|problem| problem == SILENT);
        }
    }

    /// Reports a list of clients once both NFS-Ganesha and the packet filter enforce that list. Returns `false` if a reload hangs.
    fn follow_clients(
        &self,
        disk: &Disk,
        duty: &Duty,
        floating: Option<&Floating>,
        loaded: &mut Loaded,
    ) -> anyhow::Result<bool> {
        let mut post = self.post();
        let Some(ganesha) = &post.ganesha else {
            return Ok(true);
        };
        if ganesha.is_reloading() {
            return Ok(loaded.since.elapsed() < REPLY_TIMEOUT);
        }
        if loaded.clients_digest == duty.clients_digest {
            post.report.clients_digest = duty.clients_digest;
            return Ok(true);
        }
        ganesha.reload(&self.settings(disk, duty))?;
        drop(post);
        *loaded = Loaded {
            clients_digest: duty.clients_digest,
            since: Instant::now(),
        };
        self.expose(floating, duty.clients.keys().copied().collect())?;
        Ok(true)
    }

    /// Fails if the file system has shut down, and grows it with its volume.
    fn check_disk(&self, disk: &Disk, device: &Path, duty: &Duty) -> anyhow::Result<()> {
        if check::failure(&disk.root)?.is_some() {
            bail!(SHUT_DOWN);
        }
        if self.post().report.device_bytes < duty.size_bytes {
            let grown = self.machine.host.grow(&self.key, duty.size_bytes);
            let grown = grown.and_then(|bytes| filesystem::grow(device, &disk.root).map(|()| bytes));
            let report = &mut self.post().report;
            report.problem = grown
                .as_ref()
                .err()
                .map(|error| format!("the file system cannot grow: {error:#}"));
            report.device_bytes = grown.unwrap_or(report.device_bytes);
        }
        let usage = disk.usage()?;
        let report = &mut self.post().report;
        (report.total_bytes, report.used_bytes) = usage;
        Ok(())
    }

    /// Notes the connections, and the `awaited` ones of the former server until their machines are back.
    fn note_peers(
        &self,
        disk: &Disk,
        handover: &mut Handover,
        awaited: &mut BTreeSet<SocketAddrV4>,
    ) -> anyhow::Result<()> {
        let mut connected = peers::connected(self.duty.endpoint)?;
        awaited.retain(|former| connected.iter().all(|peer| peer.ip() != former.ip()));
        connected.extend(awaited.iter());
        self.post().report.connected = connected.iter().map(|peer| *peer.ip()).collect();
        if connected != handover.peers {
            handover.peers = connected;
            // The list protects no data, and may not fit into a full file system.
            let _ = disk.leave(handover);
        }
        Ok(())
    }

    fn confirm_access(&self, disk: &Disk) -> anyhow::Result<()> {
        let sent = Instant::now();
        disk.read_directly().context("cannot read the volume")?;
        self.post().read_at = Some(sent);
        Ok(())
    }

    fn confirm_access_if_due(&self, disk: &Disk) -> anyhow::Result<()> {
        let is_recent = |at: Option<Instant>, age: Duration| at.is_some_and(|at| at.elapsed() < age);
        if is_recent(self.machine.agent.confirmed_at(), READ_AFTER)
            || is_recent(self.post().read_at, READ_AFTER / 3)
        {
            return Ok(());
        }
        self.confirm_access(disk)
    }

    /// Whether the volume replies promptly. Otherwise all threads of NFS-Ganesha may be waiting for it.
    fn is_volume_quick(&self, disk: &Disk) -> anyhow::Result<bool> {
        let sent = Instant::now();
        self.confirm_access(disk)?;
        Ok(sent.elapsed() < CHECK_INTERVAL)
    }

    fn server_end(&self) -> Option<String> {
        self.post().ganesha.as_mut()?.end()
    }

    /// Closes the port, kills NFS-Ganesha, and waits for its end.
    fn stop_server(&self) {
        self.machine.silence(self.id, &self.post);
        while self
            .post()
            .ganesha
            .as_mut()
            .is_some_and(|ganesha| ganesha.end().is_none())
        {
            std::thread::sleep(POLL / 4);
        }
        self.post().ganesha = None;
    }
}

impl Machine {
    /// Unmounts the share that is connected as `key`, if it is mounted.
    pub(crate) fn unmount(&self, key: &str) -> anyhow::Result<()> {
        let _paused = trim::pause(&self.host, key);
        mounts::unmount(&self.directory.join(key).join("mount"))
    }

    /// Disconnects the volume of a share that is not mounted, and removes the share's files from this machine.
    pub(crate) fn disconnect(&self, key: &str) -> anyhow::Result<()> {
        self.host.disconnect(key)?;
        let directory = self.directory.join(key);
        // One by one, so that nothing is ever removed from a mounted share.
        for name in ["mount", "ganesha.conf", "ganesha.new", "ganesha.pid", ""] {
            mounts::remove(&directory.join(name))?;
        }
        Ok(())
    }
}
