//! The limit on connections that serve no namespace. It has a process of its own, whose limit on open files it lowers.

#![allow(clippy::unwrap_used, reason = "test code")]

#[allow(dead_code, reason = "this binary uses a part")]
#[path = "target/common.rs"]
mod common;

use common::{Identity, Raw, memory_target, property_get, run};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A quarter of the descriptors.
const LIMIT: u64 = 32;

#[test]
fn discovery_controllers_make_room_for_the_queues_of_a_host_and_connected_hosts_stay() {
    let current = Some(4 * LIMIT);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current,
            ..getrlimit(Resource::Nofile)
        },
    )
    .unwrap();
    run(async {
        let (target, _namespace) = memory_target().await;
        let identity = |subnqn| Identity {
            subnqn,
            kato_ms: 0,
            ..Identity::default()
        };
        let (mut host, _) = identity(common::SUBNQN).admin(target.address).await;
        let mut controllers = Vec::new();
        for _ in 0..LIMIT {
            controllers.push(
                identity("nqn.2014-08.org.nvmexpress.discovery")
                    .admin(target.address)
                    .await
                    .0,
            );
        }
        // Linux initializes all queues before it connects the first.
        let mut queues = Vec::new();
        for oldest in &mut controllers[..2] {
            let mut queue = Raw::open(target.address).await;
            queue.initialize().await;
            queues.push(queue);
            assert!(oldest.receive().await.is_none());
        }
        host.execute(property_get(3, 0x1c, false), &[]).await.ok();
    });
}
