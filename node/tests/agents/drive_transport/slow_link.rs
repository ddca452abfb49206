//! An owner keeps its lease while its writes saturate the link to a drive.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_node::local_cluster::Agents;

use crate::common::{agents, connect, expect_chunk, folder, on_host, volume_with, write_chunk};
use crate::external_drives::{ExternalTarget, SUBNQN};
use crate::proxy::{self, Direction};

/// Bytes per second that all connections together send to the target while the link is slow.
const RATE: usize = 32 << 10;

/// A link towards the target, on which all connections take turns.
#[derive(Default)]
struct Link {
    is_slow: AtomicBool,
    /// Bytes that have crossed the link while it was slow.
    carried: AtomicUsize,
    /// When the link has sent the packets that it has accepted.
    free_at: Mutex<Option<Instant>>,
}

impl Link {
    /// Waits until a packet of `len` bytes has crossed the link.
    fn carry(&self, direction: Direction, len: usize) {
        if direction == Direction::ToHost || !self.is_slow.load(SeqCst) {
            return;
        }
        let now = Instant::now();
        let mut free_at = self.free_at.lock().unwrap();
        let sent_at =
            free_at.map_or(now, |at| at.max(now)) + Duration::from_secs_f64(len as f64 / RATE as f64);
        *free_at = Some(sent_at);
        drop(free_at);
        thread::sleep(sent_at - now);
        self.carried.fetch_add(len, SeqCst);
    }
}

#[test]
fn an_owner_keeps_its_lease_while_data_saturates_the_link_to_a_drive() {
    let folder = folder();
    let agents = agents(folder.path(), 1, 128);
    agents.form(1).unwrap();
    let own = agents.list[0].config.nvme_listen.ip();
    let target = SocketAddr::new(own, 4430);
    let _target = ExternalTarget::start(target);
    let link = Arc::new(Link::default());
    let shared = Arc::clone(&link);
    let address = proxy::start(target, 1024, move |direction, len| shared.carry(direction, len)).to_string();
    agents
        .weft_ok(&[
            "drive",
            "add",
            "--nvme-tcp",
            &address,
            "--subnqn",
            SUBNQN,
            "--nsid",
            "1",
        ])
        .unwrap();
    agents.wait_for_drives(2).unwrap();
    // The lease of a 1+1 volume needs both drives.
    let subnqn = volume_with(&agents, "v", "16MiB", "1+1");

    let is_leased = |agents: &Agents| {
        let shown = agents.weft_json(&["node", "show", "n1"]).unwrap_or_default();
        shown["live"]["volumes"]["v1"]["leased"] == true
    };
    on_host(async {
        let volume = connect(&agents, &subnqn).await;
        link.is_slow.store(true, SeqCst);
        let writes = join_all((0..8).map(|chunk| write_chunk(&volume, chunk, 1)));
        let watch = async {
            // Three times the length of a lease.
            while link.carried.load(SeqCst) < 3 * RATE {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            agents.wait_until("the owner has its lease", is_leased).unwrap();
            link.is_slow.store(false, SeqCst);
            link.carried.load(SeqCst)
        };
        let (written, carried) = tokio::join!(writes, watch);
        assert!(carried < 8 * RATE, "no lease before {carried} bytes had passed");
        assert!(written.iter().all(Result::is_ok));
        for chunk in 0..8 {
            expect_chunk(&volume, chunk, 1).await;
        }
    });
}
