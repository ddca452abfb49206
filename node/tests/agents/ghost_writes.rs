//! Ghost writes: a command that the host has timed out and retried on another path never takes effect later, wherever
//! it was held up. `WEFT_STOPPED_SECONDS` holds it up for longer than the retry and the overwrite take.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::mpsc;
use std::task::Poll;
use std::thread;
use std::time::Duration;

use crate::common::{
    HOSTNQN, IO_TIMEOUT, chunk_start, cluster, connect, expect_chunk, folder, on_host, pattern, volume,
    volume_with, write_chunk,
};
use crate::fabric::configured_agents;
use weft_block::{BlockDevice as _, Durability};
use weft_initiator::{ConnectOptions, Controller, HostIdentity};
use weft_node::config::fabric::Transport;
use weft_node::local_cluster::Agents;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::units::LbaRange;

/// Number of writes in each test.
const CHUNKS: u64 = 48;

/// One path of the host, on its own thread. It writes on request, reports when its next Keep Alive has been sent too,
/// and then neither sends nor receives until it is told to end. Its connections stay open, as when the network loses a
/// host's disconnect.
struct LostPath {
    go: mpsc::Sender<()>,
    sent: mpsc::Receiver<()>,
    thread: thread::JoinHandle<()>,
}

impl LostPath {
    /// Connects, and will write `round` into the first block of each chunk.
    fn connect(address: SocketAddr, subnqn: &Nqn, round: u64) -> Self {
        let (go, told) = mpsc::channel();
        let (say, sent) = mpsc::channel();
        let host = HostIdentity {
            hostnqn: HOSTNQN.parse().unwrap(),
            hostid: HostId([0x7e; 16]),
        };
        let options = ConnectOptions::new(address, subnqn.clone(), host);
        let thread = thread::spawn(move || {
            on_host(async {
                let kato = options.kato;
                // The agent may have come back a moment ago.
                let path = loop {
                    if let Ok(controller) = Controller::connect(options.clone()).await
                        && let Ok(path) = controller.namespace(1).await
                        // A forwarder connects to the owner for the first command.
                        && path.read(LbaRange { start: chunk_start(0), count: 1 }).await.is_ok()
                    {
                        break path;
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                };
                say.send(()).unwrap();
                told.recv().unwrap();
                let mut writes: Vec<_> = (0..CHUNKS)
                    .map(|chunk| {
                        let block = pattern(chunk, round).slice(..4096);
                        path.write(chunk_start(chunk), &[block], Durability::Cached)
                    })
                    .collect();
                let completed = poll_fn(|cx| {
                    let completed = writes.iter_mut().any(|write| Pin::new(write).poll(cx).is_ready());
                    if completed { Poll::Ready(()) } else { Poll::Pending }
                });
                let sent = tokio::time::timeout(kato * 6 / 10, completed).await;
                assert!(sent.is_err(), "nobody was there to answer");
                say.send(()).unwrap();
                told.recv().unwrap();
            });
        });
        let path = Self { go, sent, thread };
        path.wait();
        path
    }

    fn wait(&self) {
        self.sent.recv_timeout(IO_TIMEOUT).unwrap();
    }

    fn write(&self) {
        self.go.send(()).unwrap();
        self.wait();
    }

    fn end(self) {
        self.go.send(()).unwrap();
        self.thread.join().unwrap();
    }
}

/// Returns the agent that is paused, and the one that the lost path leads to.
type Victim = fn(&Agents) -> (usize, usize);

fn forwarder(agents: &Agents) -> usize {
    (agents.owner("v").unwrap() + 1) % agents.list.len()
}

const OWNER: Victim = |agents| [agents.owner("v").unwrap(); 2].into();
const FORWARDER: Victim = |agents| [forwarder(agents); 2].into();

/// The writes wait in the transport between the forwarder and the owner.
const OWNER_BEHIND_FORWARDER: Victim = |agents| (agents.owner("v").unwrap(), forwarder(agents));

/// Pauses an agent with writes in its sockets, retries and overwrites them on other paths, resumes it, and checks the
/// data. Once for each victim.
fn writes_left_in_a_socket_never_land(agents: &Agents, subnqn: &Nqn, victims: [Victim; 2]) {
    let seconds = std::env::var("WEFT_STOPPED_SECONDS").map_or(0, |text| text.parse().unwrap());
    let longer = Duration::from_secs(seconds);
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
        for (round, victim) in [2, 5].into_iter().zip(victims) {
            let (stopped, entry) = victim(agents);
            let path = LostPath::connect(agents.list[entry].config.nvme_listen, subnqn, round);
            agents.pause(stopped).unwrap();
            path.write();
            // A command without a completion times out after the keep-alive timeout, and is then retried here.
            tokio::time::sleep(Duration::from_secs(1)).await;
            for chunk in 0..CHUNKS {
                write_chunk(&device, chunk, round + 1).await.unwrap();
            }
            for chunk in 0..CHUNKS {
                write_chunk(&device, chunk, round + 2).await.unwrap();
            }
            tokio::time::sleep(longer).await;
            agents.resume(stopped).unwrap();
            for _ in 0..20 {
                for chunk in 0..CHUNKS {
                    expect_chunk(&device, chunk, round + 2).await;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            path.end();
            agents.wait_for_drives(agents.list.len()).unwrap();
            agents.wait_until_served("v").unwrap();
        }
    });
}

fn in_a_large_cluster(victim: Victim) {
    let folder = folder();
    let agents = cluster(folder.path(), 7, 256);
    let subnqn = volume(&agents, "v", "64MiB");
    writes_left_in_a_socket_never_land(&agents, &subnqn, [victim; 2]);
}

fn in_a_secure_cluster(transport: Transport) {
    let folder = folder();
    let mut agents = configured_agents(folder.path(), 4, |_, _, fabric| fabric.transport = transport);
    agents.set_secure(true);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    writes_left_in_a_socket_never_land(&agents, &subnqn, [OWNER_BEHIND_FORWARDER, FORWARDER]);
}

#[test]
#[ignore = ".ci/full slow"]
fn writes_in_the_sockets_of_a_paused_owner_never_land() {
    in_a_large_cluster(OWNER);
}

#[test]
#[ignore = ".ci/full slow"]
fn writes_in_the_sockets_of_a_paused_forwarder_never_land() {
    in_a_large_cluster(FORWARDER);
}

#[test]
#[ignore = ".ci/full slow"]
fn writes_held_up_in_tls_never_land() {
    in_a_secure_cluster(Transport::Tls);
}

#[test]
#[ignore = ".ci/full slow"]
fn writes_held_up_in_quic_never_land() {
    in_a_secure_cluster(Transport::Quic);
}

#[test]
#[ignore = ".ci/full slow"]
fn writes_held_up_in_tcp_never_land() {
    in_a_secure_cluster(Transport::Tcp);
}
