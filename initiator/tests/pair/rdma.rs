//! Initiator and target on the model of RDMA.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use weft_block::{BlockError, Device, Durability};
use weft_initiator::dial::{Dialer, Link, RdmaRoute};
use weft_initiator::{ConnectError, ConnectOptions, Controller};
use weft_proto::fabrics::rdma::{Ticket, Token};
use weft_proto::nvme::status::Status;
use weft_proto::units::Lba;
use weft_rdma::Fabric as _;
use weft_rdma::model::{Counts, Model};
use weft_target::accept::{Authorizer, ConnectNames, RdmaAccepted, Redirect, serve_moved, serve_rdma};

use crate::gather::commands_for_scattered_blocks;
use crate::rig::*;

/// Serves `node` on `model`, and returns the way to it.
fn listen(model: &Model, node: &Node, authorizer: Option<Rc<dyn Authorizer>>) -> ConnectOptions {
    let listener = model.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let options = ConnectOptions {
        rdma: Some(Arc::new(model.clone())),
        ..options(listener.address())
    };
    let authorizer = Box::new(move |_, token: Option<Token>| RdmaAccepted {
        authorizer: authorizer.clone(),
        proof: token.map(|token| token.map(|byte| byte + 1)),
    });
    tokio::task::spawn_local(serve_rdma(listener, node.registry.clone(), authorizer));
    options
}

async fn connect(options: ConnectOptions) -> (Rc<Controller>, Device) {
    let controller = Controller::connect(options).await.unwrap();
    let device: Device = controller.namespace(1).await.unwrap();
    (controller, device)
}

async fn write(device: &Device, lba: u64, blocks: u64) -> Result<(), BlockError> {
    let data = [pattern(lba, blocks as usize * 4096)];
    device.write(Lba(lba), &data, Durability::Cached).await
}

async fn assert_written(device: &Device, lba: u64, blocks: u64) {
    let read = device.read(range(lba, blocks)).await.unwrap();
    assert!(
        read == pattern(lba, blocks as usize * 4096),
        "{blocks} blocks at {lba}"
    );
}

#[test]
fn more_commands_of_all_sizes_than_slots_or_memory_hold_keep_their_data() {
    run(async {
        let (model, node) = (Model::default(), memory_node().await);
        let (_controller, device) = connect(listen(&model, &node, None)).await;
        let sizes = [1, 2, 3, 16, 33, 256].into_iter().cycle().take(300);
        let extents = Vec::from_iter(sizes.scan(0, |next, blocks| {
            Some((std::mem::replace(next, *next + blocks), blocks))
        }));
        let written = join_all(extents.iter().map(|&(lba, blocks)| write(&device, lba, blocks))).await;
        assert!(written.iter().all(Result::is_ok));
        join_all(
            extents
                .iter()
                .map(|&(lba, blocks)| assert_written(&device, lba, blocks)),
        )
        .await;
    });
}

#[test]
fn one_command_reads_scattered_blocks() {
    run(async {
        let model = Model::default();
        let node = memory_node().await;
        assert_eq!(
            commands_for_scattered_blocks(listen(&model, &node, None)).await,
            1
        );
    });
}

#[test]
fn io_registers_nothing_and_copies_once_on_each_side_and_a_small_write_is_one_round_trip() {
    run(async {
        let (model, node) = (Model::default(), memory_node().await);
        let options = ConnectOptions {
            kato: std::time::Duration::ZERO,
            ..listen(&model, &node, None)
        };
        let (_controller, device) = connect(options).await;
        write(&device, 0, 256).await.unwrap();
        let expect = |before: Counts, [sends, reads, writes, doorbells]: [u64; 4], bytes: u64| {
            let expected = Counts {
                registrations: before.registrations,
                sends: before.sends + sends,
                reads: before.reads + reads,
                writes: before.writes + writes,
                doorbells: before.doorbells + doorbells,
                // Host and target each copy the data, the commands and the responses.
                copied_bytes: before.copied_bytes + 2 * (bytes + sends / 2 * (64 + 16)),
            };
            assert_eq!(model.counts(), expected);
            expected
        };
        let mut counts = model.counts();
        write(&device, 0, 1).await.unwrap();
        counts = expect(counts, [2, 0, 0, 2], 4096);
        assert_written(&device, 0, 1).await;
        counts = expect(counts, [2, 0, 1, 2], 4096);
        write(&device, 0, 32).await.unwrap();
        counts = expect(counts, [2, 1, 0, 3], 128 << 10);
        join_all((0..16).map(|lba| write(&device, lba, 1))).await;
        expect(counts, [32, 0, 0, 2], 16 * 4096);
    });
}

#[test]
fn a_write_that_was_posted_has_an_unknown_outcome_and_its_data_is_not_fetched_after_the_end() {
    run(async {
        let (model, node) = (Model::default(), memory_node().await);
        let options = ConnectOptions {
            command_timeout: std::time::Duration::from_secs(2),
            ..listen(&model, &node, None)
        };
        let (_controller, device) = connect(options).await;
        model.delay_reads(true);
        assert_eq!(write(&device, 0, 32).await, Err(BlockError::Unknown));
        model.delay_reads(false);
        let (_controller, device) = connect(crate::rig::options(node.address)).await;
        assert!(
            device
                .read(range(0, 32))
                .await
                .unwrap()
                .iter()
                .all(|&byte| byte == 0)
        );
    });
}

#[test]
fn an_address_where_nothing_listens_is_an_error_and_tcp_is_not_tried() {
    run(async {
        let node = memory_node().await;
        let options = ConnectOptions {
            rdma: Some(Arc::new(Model::default())),
            ..options(node.address)
        };
        let error = Controller::connect(options).await.unwrap_err();
        assert!(matches!(&error, ConnectError::Rdma { reason, .. } if reason == "nothing listens there"));
        assert!(node.registry.associations().is_empty());
    });
}

/// Sends every connection to another node's registry, as an agent does to the thread of a volume.
struct Redirecting(Option<Rc<weft_target::Registry>>);

impl Authorizer for Redirecting {
    fn authorize(self: Rc<Self>, _: ConnectNames) -> LocalBoxFuture<'static, Result<(), Status>> {
        Box::pin(async { Ok(()) })
    }

    fn may_redirect(&self) -> bool {
        true
    }

    fn redirect(&self, _: &ConnectNames) -> Option<Redirect> {
        let registry = self.0.clone()?;
        Some(Box::new(move |moved| {
            let peer = "127.0.0.1:1".parse().unwrap();
            tokio::task::spawn_local(serve_moved(moved, Rc::new(Self(None)), peer, registry));
        }))
    }
}

#[test]
fn a_queue_pair_moves_to_the_registry_of_its_subsystem() {
    run(async {
        let (first, second) = (memory_node().await, memory_node().await);
        let authorizer = Rc::new(Redirecting(Some(second.registry.clone())));
        let (_controller, device) = connect(listen(&Model::default(), &first, Some(authorizer))).await;
        write(&device, 0, 64).await.unwrap();
        assert_written(&device, 0, 64).await;
        assert!(first.registry.associations().is_empty());
        assert_eq!(second.registry.associations().len(), 1);
    });
}

/// Reaches a target with a ticket whose proof is made of this byte.
#[derive(Clone, Debug)]
struct Ticketed(Model, SocketAddr, u8);

impl Dialer for Ticketed {
    fn dial(&self, _: SocketAddr) -> LocalBoxFuture<'static, io::Result<Rc<dyn Link>>> {
        let link: Rc<dyn Link> = Rc::new(self.clone());
        Box::pin(async { Ok(link) })
    }
}

impl Link for Ticketed {
    fn open(&self) -> LocalBoxFuture<'static, io::Result<weft_block::stream::Stream>> {
        panic!("a link over RDMA is not asked for a stream")
    }

    fn route_rdma(&self) -> Option<LocalBoxFuture<'static, io::Result<RdmaRoute>>> {
        let route = RdmaRoute {
            fabric: Arc::new(self.0.clone()),
            address: self.1,
            ticket: Some(Ticket {
                request: [1; 16],
                proof: [self.2; 16],
            }),
        };
        Some(Box::pin(async { Ok(route) }))
    }
}

#[test]
fn a_target_that_does_not_know_the_ticket_gets_no_command() {
    run(async {
        let (model, node) = (Model::default(), memory_node().await);
        let address = listen(&model, &node, None).address;
        let expecting = |proof| ConnectOptions {
            dialer: Some(Arc::new(Ticketed(model.clone(), address, proof))),
            ..options(node.address)
        };
        let error = Controller::connect(expecting(9)).await.unwrap_err();
        assert!(error.to_string().contains("ticket"), "{error}");
        assert_eq!(model.counts().sends, 0);
        let (_controller, device) = connect(expecting(2)).await;
        write(&device, 0, 4).await.unwrap();
        assert_eq!(model.counts().reads, 3, "two Connects and the write");
    });
}
