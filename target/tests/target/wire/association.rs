//! Who may connect, how an association lives and ends, and what a host is told meanwhile.

use super::*;

#[test]
fn connect_refuses_by_the_parameter_that_is_wrong() {
    run(async {
        let (target, _) = memory_target().await;
        let host = Identity::default();
        let refused = |identity: Identity, cntlid: u16| async move {
            let (_, completion) = identity.queue(target.address, 0, cntlid).await;
            (completion.code(), completion.result as u32)
        };
        // Connect Invalid Parameters; dword 0 has the offset, bit 16 says in the data.
        assert_eq!(
            refused(host, 7).await,
            (0x182, 0x1_0010),
            "a controller that is not dynamic"
        );
        let elsewhere = Identity {
            subnqn: "nqn.2026-01.io.weft:other",
            ..host
        };
        assert_eq!(
            refused(elsewhere, 0xffff).await,
            (0x182, 0x1_0100),
            "no such subsystem"
        );
        let nameless = Identity {
            hostnqn: "host",
            ..host
        };
        assert_eq!(refused(nameless, 0xffff).await, (0x182, 0x1_0200), "no NQN");
        let (_, completion) = host.queue(target.address, 1, 99).await;
        assert_eq!(
            (completion.code(), completion.result),
            (0x182, 0x1_0010),
            "no such controller"
        );

        let (_admin, cntlid) = host.admin(target.address).await;
        let (_, completion) = host.queue(target.address, 17, cntlid).await;
        assert_eq!(
            (completion.code(), completion.result),
            (0x182, 42),
            "more queues than there are"
        );
        let (_io, completion) = host.queue(target.address, 1, cntlid).await;
        completion.ok();
        let (_, completion) = host.queue(target.address, 1, cntlid).await;
        assert_eq!(
            (completion.code(), completion.result),
            (0x182, 42),
            "a queue that is connected"
        );
        let stranger = Identity::hostid(9);
        let (_, completion) = stranger.queue(target.address, 2, cntlid).await;
        assert_eq!(completion.code(), 0x182, "another host's controller");
    });
}

#[test]
fn the_data_of_a_connect_may_follow_an_r2t() {
    run(async {
        let (target, _) = memory_target().await;
        let host = Identity::default();
        let mut raw = Raw::open(target.address).await;
        raw.initialize().await;
        raw.command(transport(connect_sqe(7, 0, 31, 0), 1024), &[]).await;
        assert_eq!(raw.receive().await.unwrap().pdu_type, 0x09, "an R2T");
        let data = connect_data(host.hostid, 0xffff, host.subnqn, host.hostnqn);
        raw.send(&h2c_data(7, 7, 0, true, &data)).await;
        raw.completion().await.ok();
        raw.execute(property_get(8, 0, true), &[]).await.ok();
    });
}

/// After a restart everybody comes back at once, and whoever is late must find a place in what only it may use.
#[test]
fn hosts_that_fill_a_subsystem_take_no_place_in_another() {
    run(async {
        let drive = Identity {
            subnqn: "nqn.2026-01.io.weft:drive",
            ..Identity::hostid(1)
        };
        let discovery = Identity {
            subnqn: "nqn.2014-08.org.nvmexpress.discovery",
            ..Identity::hostid(2)
        };
        let config = RegistryConfig {
            cntlid_min: 513,
            cntlid_max: 514,
            ..RegistryConfig::default()
        };
        let target = target_of(config, &[SUBNQN, drive.subnqn]).await;
        let mut connected = Vec::new();
        for identity in [discovery, Identity::default()] {
            for _ in 0..2 {
                connected.push(identity.admin(target.address).await);
            }
            let (_, completion) = identity.queue(target.address, 0, 0xffff).await;
            assert_eq!(completion.code(), 0x181, "controller busy");
        }
        let peers = [
            drive.connect(target.address).await,
            drive.connect(target.address).await,
        ];
        let cntlids = peers.each_ref().map(|peer| peer.cntlid);
        assert!(cntlids == [513, 514] || cntlids == [514, 513], "{cntlids:?}");

        connected.pop();
        until(|| target.registry.associations().len() == 5).await;
        Identity::default().admin(target.address).await;
    });
}

#[test]
fn a_disabled_controller_takes_no_commands_and_a_reset_one_starts_again() {
    run(async {
        let (target, _) = memory_target().await;
        let identity = Identity::default();
        let (mut admin, completion) = identity.queue(target.address, 0, 0xffff).await;
        let cntlid = completion.ok().result as u16;
        let early = admin.execute(transport(sqe(0x06, 1, 0, &[1]), 4096), &[]).await;
        assert_eq!(early.code(), 0x0c, "not enabled");
        admin.execute(property_set_cc(1, 0x0046_0001), &[]).await.ok();
        let (mut io, completion) = identity.queue(target.address, 1, cntlid).await;
        completion.ok();
        admin.command(sqe(0x0c, 20, 0, &[]), &[]).await;
        admin.command(property_set_cc(1, 0x0046_0000), &[]).await;
        let mut ended = [admin.completion().await, admin.completion().await]
            .map(|completion| (completion.cid, completion.status));
        ended.sort_unstable();
        assert_eq!(ended, [(1, 0), (20, 0x007)], "a reset ends requests for events");
        assert_eq!(io.receive().await, None, "a reset deletes I/O queues");
        assert_eq!(
            admin.execute(property_get(2, 0x1c, false), &[]).await.ok().result,
            0
        );
        admin.execute(property_set_cc(1, 0x0046_0001), &[]).await.ok();
        let (_io, completion) = identity.queue(target.address, 1, cntlid).await;
        completion.ok();
        admin.command(sqe(0x0c, 20, 0, &[]), &[]).await;
        admin.execute(property_set_cc(1, 0x0046_4001), &[]).await.ok();
        let csts = admin.execute(property_get(2, 0x1c, false), &[]).await.ok().result;
        assert_eq!(csts & 0xc, 0x8, "shutdown complete");
        drop(admin);
        until(|| target.registry.associations().is_empty()).await;
    });
}

#[test]
fn a_disconnected_queue_gets_a_completion_and_closed_and_may_be_connected_again() {
    run(async {
        let (target, _) = memory_target().await;
        let identity = Identity::default();
        let (mut admin, cntlid) = identity.admin(target.address).await;
        for _ in 0..2 {
            let (mut io, completion) = identity.queue(target.address, 1, cntlid).await;
            completion.ok();
            io.execute(read_sqe(1, 0, 1), &[]).await.ok();
            io.execute(fabrics(0x08, 2, &[0; 24]), &[]).await.ok();
            assert_eq!(io.receive().await, None, "closed by the target");
        }
        admin.execute(property_get(3, 0x1c, false), &[]).await.ok();
    });
}

#[test]
fn a_queue_that_comes_after_its_association_ended_may_try_again() {
    run(async {
        let (target, _) = memory_target().await;
        let identity = Identity::default();
        let (admin, cntlid) = identity.admin(target.address).await;
        drop(admin);
        until(|| target.registry.associations().is_empty()).await;
        let (_io, completion) = identity.queue(target.address, 1, cntlid).await;
        // Connect Invalid Parameters, of CNTLID in the data, and no Do Not Retry: Linux would remove the path for good.
        assert_eq!((completion.status, completion.result), (0x182, 0x0001_0010));
    });
}

#[test]
fn events_tell_of_access_states_and_namespaces() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let subnqn = nqn(SUBNQN);
        host.admin
            .execute(sqe(0x09, 1, 0, &[0x0b, 1 << 8 | 1 << 11]), &[])
            .await
            .ok();
        host.admin.command(sqe(0x0c, 20, 0, &[]), &[]).await;
        host.admin.command(sqe(0x0c, 21, 0, &[]), &[]).await;
        // A reply to this says that the requests have arrived.
        host.admin.execute(sqe(0x18, 2, 0, &[]), &[]).await.ok();

        let inaccessible = weft_proto::nvme::log::AnaState::INACCESSIBLE;
        target.registry.set_ana_state(&subnqn, 1, inaccessible).unwrap();
        let event = host.admin.completion().await.ok();
        assert_eq!((event.cid, event.result), (20, 0x000c_0302));
        assert_eq!(
            host.io.execute(read_sqe(1, 0, 1), &[]).await.status,
            0x302,
            "ANA inaccessible"
        );
        let log = transport(sqe(0x02, 3, 0, &[0x0c | 15 << 16]), 64);
        let ana = host.admin.execute(log, &[]).await.ok().data;
        assert_eq!(ana[32], 3);

        target.registry.remove_namespace(&subnqn, 1).unwrap();
        let event = host.admin.completion().await.ok();
        assert_eq!((event.cid, event.result), (21, 0x0004_0002));
        let log = transport(sqe(0x02, 3, 0, &[0x04 | 1023 << 16]), 4096);
        let changed = host.admin.execute(log, &[]).await.ok().data;
        assert_eq!(changed[..8], [1, 0, 0, 0, 0, 0, 0, 0]);
    });
}

#[test]
fn discovery_shows_a_host_what_is_for_it() {
    run(async {
        use weft_target::{AllowedHosts, DiscoveryRecord};
        let (target, _) = memory_target().await;
        let record = |name: &str, hosts| DiscoveryRecord {
            transport: weft_proto::fabrics::TransportType::Tcp,
            subnqn: nqn(name),
            address: "127.0.0.3:4420".parse().unwrap(),
            portid: 3,
            hosts,
        };
        let mine = AllowedHosts::List([nqn(HOSTNQN)].into());
        let nobodys = AllowedHosts::List(std::collections::BTreeSet::new());
        target.registry.set_discovery([
            (7, vec![record("nqn.c", mine.clone())]),
            (5, vec![record("nqn.a", mine.clone()), record("nqn.b", nobodys)]),
        ]);
        target
            .registry
            .set_discovery([(6, Vec::new()), (7, vec![record("nqn.c", mine)])]);

        let identity = Identity {
            subnqn: "nqn.2014-08.org.nvmexpress.discovery",
            ..Identity::default()
        };
        let (mut admin, _) = identity.admin(target.address).await;
        let id = admin
            .execute(transport(sqe(0x06, 3, 0, &[1]), 4096), &[])
            .await
            .ok()
            .data;
        assert_eq!(id[111], 2, "CNTRLTYPE: discovery");
        let log = |cid, dwords: u32| transport(sqe(0x02, cid, 0, &[0x70 | (dwords - 1) << 16]), dwords * 4);
        let page = admin.execute(log(4, 512), &[]).await.ok().data;
        assert_eq!(page[..8], [1, 0, 0, 0, 0, 0, 0, 0], "GENCTR");
        assert_eq!(page[8..16], [2, 0, 0, 0, 0, 0, 0, 0], "NUMREC");
        assert_eq!(page[1024..1028], [3, 1, 2, 0], "TCP, IPv4, NVM subsystem");
        assert_eq!(&page[1024 + 256..1024 + 262], b"nqn.a\0");
        assert_eq!(&page[1024 + 512..1024 + 522], b"127.0.0.3 ");
        let piece =
            |cid, offset: u32| transport(sqe(0x02, cid, 0, &[0x70 | (512 / 4 - 1) << 16, 0, offset]), 512);
        let second = admin.execute(piece(8, 2048 + 200), &[]).await.ok().data;
        assert_eq!(&second[56..62], b"nqn.c\0", "from within a record on");
        assert_eq!(
            admin.execute(piece(9, 3072), &[]).await.ok().data,
            [0; 512],
            "the end"
        );
        assert_eq!(
            admin.execute(piece(10, 4096), &[]).await.code(),
            0x02,
            "past the end"
        );

        admin.execute(sqe(0x09, 5, 0, &[0x0b, 1 << 31]), &[]).await.ok();
        admin.command(sqe(0x0c, 6, 0, &[]), &[]).await;
        admin.execute(sqe(0x18, 7, 0, &[]), &[]).await.ok();
        target.registry.set_discovery([(5, Vec::new())]);
        assert_eq!(admin.completion().await.ok().result, 0x0070_f002);
        let page = admin.execute(log(11, 512), &[]).await.ok().data;
        assert_eq!((page[0], page[8]), (2, 1), "GENCTR and NUMREC");
        assert_eq!(&page[1024 + 256..1024 + 262], b"nqn.c\0", "the other group stays");
    });
}

#[test]
fn a_host_that_may_not_or_may_no_longer_is_kept_out() {
    run(async {
        use weft_target::AllowedHosts;
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let others = AllowedHosts::List([nqn("nqn.2026-01.io.weft:somebody")].into());
        target.registry.set_hosts(&nqn(SUBNQN), others).unwrap();
        assert_eq!(host.io.receive().await, None);
        assert_eq!(host.admin.receive().await, None);
        let (_, completion) = Identity::default().queue(target.address, 0, 0xffff).await;
        assert_eq!(completion.code(), 0x184, "connect invalid host");
    });
}

/// A host that has read for twice its keep-alive timeout; `None` if it was given up, or told to send a command again.
async fn after_traffic(target: &Target, kato: Duration) -> Option<Host> {
    let identity = Identity {
        kato_ms: kato.as_millis() as u32,
        ..Identity::default()
    };
    let mut host = identity.connect(target.address).await;
    for _ in 0..10 {
        tokio::time::sleep(kato / 5).await;
        host.io.command(read_sqe(1, 0, 1), &[]).await;
        let completion = host.io.completion_if_any().await?;
        if completion.code() == ANA_TRANSITION {
            return None;
        }
        completion.ok();
    }
    Some(host)
}

#[test]
fn silence_past_the_keep_alive_timeout_ends_the_association_and_traffic_does_not() {
    run(async {
        let (target, _) = memory_target().await;
        // A machine that stands still for as long is silence too: the next host has more time.
        for kato in [1, 4, 16].map(Duration::from_secs) {
            if let Some(mut host) = after_traffic(&target, kato).await {
                assert_eq!(host.admin.receive().await, None);
                assert_eq!(host.io.receive().await, None);
                assert!(target.registry.associations().is_empty());
                return;
            }
        }
        panic!("a host is given up although it sends commands");
    });
}

#[test]
fn a_shutdown_completes_what_is_in_execution_and_closes() {
    run(async {
        let (device, faults) = Faulty::wrap(MemoryDrive::device(8 << 20));
        let (target, _) = target(device).await;
        let mut host = Identity::default().connect(target.address).await;
        // One connection that has not even begun.
        let mut silent = Raw::open(target.address).await;
        faults.next(Ops::READ, 1, Fault::Hold);
        host.io.command(read_sqe(1, 0, 1), &[]).await;
        faults.wait_held(1).await;
        target.registry.shutdown();
        assert_eq!(silent.receive().await, None);
        assert!(!target.serving.is_finished());
        faults.release();
        assert_eq!(host.io.completion().await.ok().data.len(), 4096);
        assert_eq!(host.io.receive().await, None);
        assert_eq!(host.admin.receive().await, None);
        target.serving.await.unwrap().unwrap();
    });
}

#[test]
fn a_host_that_takes_no_completions_and_is_given_up_does_not_keep_its_next_connect_waiting() {
    run(async {
        let (target, _) = memory_target().await;
        let identity = Identity {
            kato_ms: 5000,
            ..Identity::default()
        };
        let mut host = identity.connect(target.address).await;
        // Far more completions than the socket's buffers hold, and nobody reads them.
        for cid in 0..32 {
            host.io.command(read_sqe(cid, 0, 256), &[]).await;
        }
        until(|| target.registry.associations().is_empty()).await;
        let mut next = Identity::default().connect(target.address).await;
        next.io.execute(read_sqe(1, 0, 1), &[]).await.ok();
    });
}
