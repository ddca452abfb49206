//! What only RDMA has: the target reads a write's data, and the host's card serves that read whatever the host is doing.

pub(crate) mod host;

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use weft_rdma::{Fabric as _, Rejected};
use weft_target::accept::serve_rdma;

use self::host::MODEL;
use crate::common::*;
use crate::transports::{Host, on_rdma, via};

const ABORTED_BY_PREEMPT: u16 = 0x1b;

async fn host(target: &Target, kato_ms: u32) -> Host {
    let identity = Identity {
        kato_ms,
        ..Identity::default()
    };
    identity.connect(via(target).await).await
}

/// Sends a write of sevens to the first block, and returns when the target's read of its data is being delayed.
async fn send_delayed_write(host: &mut Host) {
    MODEL.with(|model| model.delay_reads(true));
    host.io
        .command(transport(write_sqe(1, 0, 1, false), 4096), &[7; 4096])
        .await;
    until(|| MODEL.with(|model| model.delayed_reads()) == 1).await;
}

fn deliver_data() {
    MODEL.with(|model| model.delay_reads(false));
}

/// Reads over TCP, as another host.
async fn first_byte(target: &Target) -> u8 {
    let mut host = Identity::hostid(0xb2).connect(target.address).await;
    host.io.execute(read_sqe(1, 0, 1), &[]).await.ok().data[0]
}

#[test]
fn a_request_that_waits_when_the_target_stops_is_rejected_with_a_reason() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let model = MODEL.with(Clone::clone);
        let listener = model.listen("192.0.2.1:4420".parse().unwrap()).unwrap();
        let mut endpoint = model.resolve(listener.address()).await.unwrap();
        let serving = serve_rdma(
            listener,
            Rc::clone(&target.registry),
            Box::new(|_, _| Default::default()),
        );
        endpoint.connect(&[0, 0, 1, 0, 128, 0, 127, 0]).unwrap();
        drop(serving);
        let error = poll_fn(|cx| endpoint.poll_established(cx)).await.unwrap_err();
        let rejected = error.get_ref().unwrap().downcast_ref::<Rejected>().unwrap();
        assert_eq!(rejected.private_data, [0, 0, 6, 0], "no resources");
    });
}

#[test]
fn a_write_whose_data_comes_in_time_is_executed() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut host = host(&target, 0).await;
        send_delayed_write(&mut host).await;
        assert_eq!(first_byte(&target).await, 0);
        deliver_data();
        host.io.completion().await.ok();
        assert_eq!(first_byte(&target).await, 7);
    });
}

#[test]
fn data_that_comes_after_its_host_was_silent_is_refused_although_the_host_is_heard_again() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut host = host(&target, 4000).await;
        send_delayed_write(&mut host).await;
        tokio::time::sleep(Duration::from_millis(3100)).await;
        host.admin.command(sqe(0x18, 1, 0, &[]), &[]).await;
        // On a machine that was held up for longer, the association has ended, which is as good.
        if host.admin.completion_if_any().await.is_some() {
            // A capsule makes the target find the I/O queue empty, while the data is still on its way.
            host.io.command(read_sqe(2, 0, 1), &[]).await;
            host.admin.execute(sqe(0x18, 2, 0, &[]), &[]).await.ok();
            deliver_data();
            for _ in 0..2 {
                assert_eq!(host.io.completion().await.status, ANA_TRANSITION);
            }
            assert_eq!(first_byte(&target).await, 0);
            let again = transport(write_sqe(1, 0, 1, false), 4096);
            host.io.execute(again, &[8; 4096]).await.ok();
            assert_eq!(first_byte(&target).await, 8);
        }
    });
}

#[test]
fn fetched_data_is_no_sign_of_life() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut host = host(&target, 4000).await;
        send_delayed_write(&mut host).await;
        tokio::time::sleep(Duration::from_millis(3100)).await;
        deliver_data();
        let completion = host.io.completion_if_any().await;
        assert!(completion.is_none_or(|completion| completion.status == ANA_TRANSITION));
        // The timeout runs from the capsule, so it has passed.
        tokio::time::sleep(Duration::from_millis(1000)).await;
        host.admin.command(sqe(0x18, 1, 0, &[]), &[]).await;
        assert_eq!(host.admin.receive().await, None);
        assert_eq!(first_byte(&target).await, 0);
    });
}

#[test]
fn data_that_arrives_together_with_a_disconnect_is_not_written() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut host = host(&target, 0).await;
        send_delayed_write(&mut host).await;
        deliver_data();
        drop(host.io);
        assert_eq!(first_byte(&target).await, 0);
    });
}

#[test]
fn a_host_that_is_preempted_while_its_data_is_fetched_writes_nothing() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut victim = host(&target, 0).await;
        let mut other = Identity::hostid(0xb2).connect(target.address).await;
        let register = inline(sqe(0x0d, 1, 1, &[0]), 16);
        victim.io.execute(register, &keys(0, 1)).await.ok();
        other.io.execute(register, &keys(0, 2)).await.ok();
        // Write Exclusive, Registrants Only; then Preempt and Abort.
        let acquire = |action: u32| inline(sqe(0x11, 2, 1, &[action | 3 << 8]), 16);
        other.io.execute(acquire(0), &keys(2, 0)).await.ok();
        send_delayed_write(&mut victim).await;
        other.io.execute(acquire(2), &keys(2, 1)).await.ok();
        deliver_data();
        assert_eq!(victim.io.completion().await.code(), ABORTED_BY_PREEMPT);
        assert_eq!(other.io.execute(read_sqe(3, 0, 1), &[]).await.ok().data[0], 0);
    });
}

#[test]
fn an_io_queue_cannot_join_a_controller_of_another_transport() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let (_admin, cntlid) = Identity::default().admin(target.address).await;
        let (_, completion) = Identity::default().queue(via(&target).await, 1, cntlid).await;
        assert_eq!(completion.code(), 0x182, "Connect Invalid Parameters");
    });
}

#[test]
fn a_read_into_the_capsule_is_refused_and_the_queue_goes_on() {
    on_rdma(async || {
        let (target, _) = memory_target().await;
        let mut host = host(&target, 0).await;
        let completion = host.io.execute(inline(read_sqe(1, 0, 1), 4096), &[]).await;
        assert_eq!(completion.code(), 0x11, "SGL Descriptor Type Invalid");
        host.io.execute(read_sqe(1, 0, 1), &[]).await.ok();
    });
}

#[test]
fn a_request_for_too_large_a_queue_is_rejected_with_the_reason() {
    on_rdma(async || {
        let target = empty_target().await;
        let model = MODEL.with(Clone::clone);
        let listener = model.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut endpoint = model.resolve(listener.address()).await.unwrap();
        tokio::task::spawn_local(serve_rdma(
            listener,
            Rc::clone(&target.registry),
            Box::new(|_, _| Default::default()),
        ));
        endpoint.connect(&[0, 0, 1, 0, 0xff, 0xff, 0xff, 0xff]).unwrap();
        let error = poll_fn(|cx| endpoint.poll_established(cx)).await.unwrap_err();
        assert_eq!(error.downcast::<Rejected>().unwrap().private_data, [0, 0, 4, 0]);
        assert_eq!(model.counts().registrations, 0);
    });
}
