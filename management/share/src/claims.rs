//! The mounts of claims on a Kubernetes node.
//!
//! The node mounts each share at its own address and the share's port. Rules of nftables rewrite that address to the present
//! server's, and back. They keep no state, so no entry of the connection tracker can lead to a former server.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::mount::UnmountFlags;
use serde::{Deserialize, Serialize};
use weft_client::share_protocol::{self, Listed};
use weft_host::{mounts, tools};
use weft_state::shares::CLAIM_PORTS;

use crate::netfilter::replace_table;
use crate::{lock, peers};

const TABLE: &str = "weft_claims";

/// The interval at which an agent is asked, and the time that it has to reply. That time doubles while none replies.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long an agent's reply counts. A reply with a higher generation wins meanwhile, since an agent that is cut off has an old map.
const REPLY_LIFETIME: Duration = Duration::from_secs(10);

/// How often the rules are written again, since a reload of the machine's firewall may have removed them.
const RULES_INTERVAL: Duration = Duration::from_secs(10);

/// The most agents that a claim remembers.
const AGENTS_MAX: usize = 8;

/// The options of a StorageClass that are for the file system of a volume, or that each mount has.
const IGNORED_OPTIONS: [&str; 5] = ["discard", "nodiscard", "nouuid", "vers=4.1", "nfsvers=4.1"];

/// The options that would lose writes in a failover, bypass the rules, or choose a version that is not served.
const REFUSED_OPTIONS: [&str; 9] = [
    "vers",
    "nfsvers",
    "minorversion",
    "soft",
    "softerr",
    "noresvport",
    "port",
    "addr",
    "proto",
];

/// A share that was published to this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The share's UUID, in hexadecimal.
    pub uuid: String,
    /// The address that the share allows this node to use.
    pub own_address: Ipv4Addr,
    /// The share's port.
    pub port: u16,
    /// The NVMe/TCP addresses of some agents.
    pub agents: Vec<SocketAddr>,
    /// The server that the rules lead to.
    pub server: Option<Ipv4Addr>,
}

impl Claim {
    fn endpoint(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.own_address, self.port)
    }
}

#[derive(Default)]
struct Routes {
    /// The staged claims, by their volume IDs.
    claims: BTreeMap<String, Claim>,
    /// The best recent reply about each share: its generation, and when it was received.
    replies: BTreeMap<String, (u64, Instant)>,
    /// The claims that the last agent did not list.
    unlisted: Vec<String>,
    /// The claims that the last agent has listed without a server.
    unserved: Vec<String>,
    /// The questions since the last reply.
    silences: u32,
    written: Option<(String, Instant)>,
}

/// The staged claims of one node.
pub struct Claims {
    file: PathBuf,
    routes: Mutex<Routes>,
}

impl Claims {
    /// Reads the claims that an earlier process has staged from `directory`.
    pub fn open(directory: &Path) -> anyhow::Result<Self> {
        let file = directory.join("shares.json");
        let claims: BTreeMap<String, Claim> = match fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
            // The file is not synced. After a power failure nothing is mounted, and the kubelet stages each claim again.
            read => serde_json::from_slice(&read.with_context(|| format!("cannot read {}", file.display()))?)
                .unwrap_or_default(),
        };
        // The first agent to reply may have an old map, and must not have a claim count as unlisted.
        let replies = claims
            .values()
            .map(|claim| (claim.uuid.clone(), (0, Instant::now())))
            .collect();
        let routes = Mutex::new(Routes {
            claims,
            replies,
            ..Routes::default()
        });
        Ok(Self { file, routes })
    }

    /// Whether the volume `id` is staged as a share.
    #[must_use]
    pub fn has(&self, id: &str) -> bool {
        lock(&self.routes).claims.contains_key(id)
    }

    /// Says what is wrong with the share `id`, without calling its server.
    #[must_use]
    pub fn problem(&self, id: &str) -> Option<String> {
        let routes = lock(&self.routes);
        let has = |ids: &[String]| ids.iter().any(|other| other == id);
        let denied = has(&routes.unlisted).then_some("the share no longer allows this node");
        denied
            .or(has(&routes.unserved).then_some("the share has no server"))
            .map(str::to_owned)
    }

    /// Mounts a share at `path`, unless it is mounted there.
    ///
    /// # Errors
    /// An option is unsafe, no agent names the share's server, or the mount fails.
    pub fn stage(&self, id: &str, claim: Claim, path: &Path, options: &[String]) -> anyhow::Result<()> {
        let options = mount_options(&claim, options)?;
        let source = format!("{}:/", claim.own_address);
        let rounds = 2 * claim.agents.len();
        self.change(|routes| {
            let known = routes
                .claims
                .get(id)
                .filter(|known| known.uuid == claim.uuid && known.endpoint() == claim.endpoint());
            if known.is_none() {
                routes.claims.insert(id.to_owned(), claim);
            }
        })?;
        if mounts::is_mount_point(path)? {
            return Ok(());
        }
        let is_located = || {
            lock(&self.routes)
                .claims
                .get(id)
                .is_some_and(|claim| claim.server.is_some())
        };
        for round in (0..rounds).take_while(|_| !is_located()) {
            self.ask_agent(round)?;
        }
        ensure!(
            is_located(),
            "no agent names a server of share {id}; see `weft share show {id}`"
        );
        fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
        tools::run(
            "mount",
            &[
                &"--internal-only",
                &"-t",
                &"nfs4",
                &"-o",
                &options,
                &source,
                &path,
            ],
        )
        .with_context(|| {
            let known = fs::read_to_string("/proc/filesystems").unwrap_or_default();
            if known.contains("nfs4") {
                format!("cannot mount the share with the options {options}")
            } else {
                "cannot mount the share; the node's kernel needs the module nfsv4".to_owned()
            }
        })
        .map(drop)
    }

    /// Unmounts a share, and removes its rules. The calls to a share that no longer allows this node are failed, since they would wait for
    /// ever. That affects every mount of the share, so it must not happen while a pod has one.
    pub fn unstage(&self, id: &str, path: &Path) -> anyhow::Result<()> {
        let is_denied = || lock(&self.routes).unlisted.iter().any(|other| other == id);
        let needs_force = is_denied() && mounts::is_mount_point(path)?;
        let mount = path.to_owned();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            if needs_force {
                // The second call reports a failure.
                let _ = rustix::mount::unmount(&mount, UnmountFlags::FORCE);
            }
            sender.send(mounts::unmount(&mount))
        });
        // After the mount has gone, the kernel waits for minutes to end its session with a server that does not reply.
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if !is_denied() || mounts::is_mount_point(path)? => {}
                Err(RecvTimeoutError::Timeout) => break,
                unmounted => break unmounted??,
            }
        }
        self.change(|routes| _ = routes.claims.remove(id))
    }

    /// Asks the next agent where the shares are, and follows those that have moved. Returns the pause until the next call. It must not
    /// be called from an asynchronous task.
    pub fn follow(&self, round: usize) -> anyhow::Result<Duration> {
        let started = Instant::now();
        self.ask_agent(round)?;
        self.change(|_| {})?;
        Ok(POLL_INTERVAL.saturating_sub(started.elapsed()))
    }

    fn ask_agent(&self, round: usize) -> anyhow::Result<()> {
        let mut agents = BTreeMap::<Ipv4Addr, Vec<SocketAddr>>::new();
        for claim in lock(&self.routes).claims.values() {
            agents.entry(claim.own_address).or_default().extend(&claim.agents);
        }
        for (own_address, mut agents) in agents {
            agents.sort();
            agents.dedup();
            let Some(agent) = agents.get(round % agents.len().max(1)) else {
                continue;
            };
            let host = weft_host::identity(&share_protocol::client_nqn(own_address));
            let patience = POLL_INTERVAL * 2_u32.pow(lock(&self.routes).silences.min(3));
            let read = async { tokio::time::timeout(patience, weft_initiator::discover(*agent, host)).await };
            let Ok(Ok(entries)) = tokio::runtime::LocalRuntime::new()?.block_on(read) else {
                lock(&self.routes).silences += 1;
                continue;
            };
            let listed = entries
                .iter()
                .filter_map(|entry| Some((Listed::parse(&entry.subnqn()?)?, entry.socket_addr()?)));
            let mut moved = Vec::new();
            self.change(|routes| moved = routes.learn(own_address, &Vec::from_iter(listed)))?;
            for endpoint in moved {
                tracing::info!(%endpoint, "a share has moved");
                // Without this the client notices at its next packet, which the new server resets.
                let _ = peers::disconnect_from(endpoint);
            }
        }
        Ok(())
    }

    /// Makes a change, and brings the file and the rules up to date.
    fn change(&self, change: impl FnOnce(&mut Routes)) -> anyhow::Result<()> {
        let mut routes = lock(&self.routes);
        let before = routes.claims.clone();
        change(&mut routes);
        if routes.claims != before {
            let new = self.file.with_extension("new");
            let written = fs::write(&new, serde_json::to_vec(&routes.claims)?)
                .and_then(|()| fs::rename(new, &self.file));
            written.with_context(|| format!("cannot write {}", self.file.display()))?;
        }
        let chains = rules(routes.claims.values());
        if routes
            .written
            .as_ref()
            .is_none_or(|(written, at)| *written != chains || at.elapsed() > RULES_INTERVAL)
        {
            replace_table(TABLE, &chains)?;
            routes.written = Some((chains, Instant::now()));
        }
        Ok(())
    }
}

impl Routes {
    /// Takes in what an agent has `listed` for `own_address`. Returns the endpoints of the mounts whose server has changed.
    fn learn(&mut self, own_address: Ipv4Addr, listed: &[(Listed, SocketAddr)]) -> Vec<SocketAddrV4> {
        self.replies.retain(|_, (_, at)| at.elapsed() < REPLY_LIFETIME);
        self.unlisted.clear();
        self.unserved.clear();
        self.silences = 0;
        let mut moved = Vec::new();
        for (id, claim) in self
            .claims
            .iter_mut()
            .filter(|(_, claim)| claim.own_address == own_address)
        {
            for (entry, address) in listed {
                match (entry, address) {
                    (Listed::Agent, _) if !claim.agents.contains(address) => {
                        claim.agents.insert(0, *address);
                        claim.agents.truncate(AGENTS_MAX);
                    }
                    (Listed::Server { uuid, generation }, SocketAddr::V4(server))
                        if *uuid == claim.uuid
                            && self.replies.get(uuid).is_none_or(|(best, _)| generation >= best) =>
                    {
                        self.replies.insert(uuid.clone(), (*generation, Instant::now()));
                        if claim
                            .server
                            .replace(*server.ip())
                            .is_some_and(|former| former != *server.ip())
                        {
                            moved.push(claim.endpoint());
                        }
                    }
                    (Listed::Unserved { uuid }, _) if *uuid == claim.uuid => self.unserved.push(id.clone()),
                    _ => {}
                }
            }
            if !self.replies.contains_key(&claim.uuid) && !self.unserved.contains(id) {
                self.unlisted.push(id.clone());
            }
        }
        moved
    }
}

fn mount_options(claim: &Claim, chosen: &[String]) -> anyhow::Result<String> {
    let Claim {
        own_address, port, ..
    } = claim;
    let mut options =
        format!("vers=4.1,hard,proto=tcp,addr={own_address},clientaddr={own_address},port={port}");
    for option in chosen
        .iter()
        .flat_map(|list| list.split(','))
        .filter(|option| !IGNORED_OPTIONS.contains(option))
    {
        let name = option.split('=').next().unwrap_or_default();
        ensure!(
            !REFUSED_OPTIONS.contains(&name),
            "the mount option {option} does not work with a share; remove it from the StorageClass and the PersistentVolume"
        );
        options += &format!(",{option}");
    }
    Ok(options)
}

/// Returns the chains of a node. The connection tracker and the firewall see only the server's address.
///
/// A pod's traffic may leave under the node's address, which a share allows. So the node forwards no connection from a privileged port
/// to a port of a claim, even before the first claim is staged.
fn rules<'a>(claims: impl Iterator<Item = &'a Claim>) -> String {
    let mut out = String::new();
    let mut back = String::new();
    for Claim {
        own_address,
        port,
        server,
        ..
    } in claims
    {
        if let Some(server) = server.filter(|server| server != own_address) {
            out += &format!(
                "ip daddr {own_address} tcp dport {port} tcp sport 600-1023 ip daddr set {server}\n"
            );
            back += &format!(
                "ip saddr {server} ip daddr {own_address} tcp sport {port} tcp dport 600-1023 ip saddr set {own_address}\n"
            );
        }
    }
    let ports = format!("{}-{}", CLAIM_PORTS.start, CLAIM_PORTS.end - 1);
    let mut chains = format!(
        "chain forward {{\ntype filter hook forward priority filter - 10\n\
         tcp dport {ports} tcp sport < 1024 tcp flags & (syn | ack) == syn drop\n}}\n"
    );
    if !out.is_empty() {
        chains += &format!("chain output {{\ntype route hook output priority raw\n{out}}}\n");
        chains += &format!("chain input {{\ntype filter hook input priority 1000\n{back}}}\n");
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);

    fn claim() -> Claim {
        Claim {
            uuid: "aa".to_owned(),
            own_address: OWN,
            port: 20500,
            agents: Vec::new(),
            server: None,
        }
    }

    #[test]
    fn an_agent_with_an_old_map_does_not_lead_back_to_the_former_server() {
        let mut routes = Routes::default();
        routes.claims.insert("pvc".to_owned(), claim());
        let at = |generation, server: &str| {
            let uuid = "aa".to_owned();
            [(Listed::Server { uuid, generation }, server.parse().unwrap())]
        };
        assert!(routes.learn(OWN, &[]).is_empty() && routes.unlisted == ["pvc"]);
        assert!(routes.learn(OWN, &at(1, "10.0.0.1:20500")).is_empty());
        assert_eq!(routes.learn(OWN, &at(2, "10.0.0.2:20500")), [claim().endpoint()]);
        assert!(routes.learn(OWN, &at(1, "10.0.0.1:20500")).is_empty());
        assert!(routes.learn(OWN, &[]).is_empty() && routes.unlisted.is_empty());
        assert!(rules(routes.claims.values()).contains("ip daddr set 10.0.0.2"));
        routes.replies.clear();
        let unserved = Listed::Unserved {
            uuid: "aa".to_owned(),
        };
        routes.learn(OWN, &[(unserved, "10.0.0.1:4420".parse().unwrap())]);
        assert!(routes.unlisted.is_empty() && routes.unserved == ["pvc"]);
        routes.learn(OWN, &at(3, "10.0.0.9:20500"));
        assert!(!rules(routes.claims.values()).contains("set"));
    }

    #[test]
    fn options_for_volumes_are_left_out_and_unsafe_options_refused() {
        let options = |chosen: &str| mount_options(&claim(), &[chosen.to_owned()]);
        assert!(
            options("discard,noatime")
                .unwrap()
                .ends_with("port=20500,noatime")
        );
        assert!(options("noatime,soft").is_err() && options("port=2049").is_err());
    }
}
