//! A target on the model of RDMA: the private data of a connection request, and then capsules.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use weft_proto::fabrics::command::{CNTLID_DYNAMIC, Connect, ConnectData, FabricsCommand};
use weft_proto::fabrics::rdma::{ConnectRequest, KeyedSgl};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::command::{Cns, submit};
use weft_proto::nvme::sqe::Sqe;
use weft_rdma::model::Model;
use weft_rdma::{Access, Endpoint, Fabric as _, Operation, Queue, Shape};
use weft_target::accept::{RdmaAccepted, serve_rdma};
use weft_target::{Registry, RegistryConfig};
use zerocopy::{FromBytes as _, IntoBytes as _};

const SHAPE: Shape = Shape {
    messages: 64,
    message_bytes: 16,
    ring_bytes: 8192,
};

/// Iterations of the runtime that the target gets after each capsule.
const ITERATIONS: usize = 4;

/// The input is a request, and submission queue entries. A keyed SGL's address is an offset into the host's memory.
pub fn run(data: &[u8]) {
    let Some((private_data, entries)) = data.split_at_checked(size_of::<ConnectRequest>()) else {
        return;
    };
    let runtime = tokio::runtime::LocalRuntime::new().expect("a runtime");
    runtime.block_on(async {
        let model = Model::default();
        let registry = Registry::new(RegistryConfig::default());
        let is_valid = ConnectRequest::parse(private_data, registry.config().queue_entries_max).is_ok();
        let listener = model.listen(([127, 0, 0, 1], 0).into()).expect("a free port");
        let endpoint = model.resolve(listener.address()).await.expect("a route");
        let acceptor = Box::new(|_, _| RdmaAccepted::default());
        let serving = tokio::task::spawn_local(serve_rdma(listener, Rc::clone(&registry), acceptor));
        exchange(endpoint, private_data, is_valid, entries).await;
        // A controller and its registry refer to each other until its connections have closed.
        registry.shutdown();
        serving.await.expect("the target does not panic");
        assert_eq!(
            Rc::strong_count(&registry),
            1,
            "a controller has outlived its connection"
        );
    });
}

async fn exchange(endpoint: Box<dyn Endpoint>, private_data: &[u8], is_valid: bool, entries: &[u8]) {
    let mut queue = Queue::open(endpoint, SHAPE).ok().expect("memory");
    queue.endpoint().connect(private_data).expect("a listener");
    let established = poll_fn(|cx| queue.endpoint().poll_established(cx)).await;
    assert_eq!(established.is_ok(), is_valid);

    let memory = queue.endpoint().register(8192, Access::Remote).expect("memory");
    let host: Nqn = "nqn.host".parse().expect("an NQN");
    let names = ConnectData::new(HostId([1; 16]), CNTLID_DYNAMIC, &Nqn::discovery(), &host);
    queue.endpoint().copy_in(memory.span, names.as_bytes());
    let mut outstanding = 0_usize;
    for mut sqe in entries
        .chunks_exact(size_of::<Sqe>())
        .flat_map(Sqe::read_from_bytes)
    {
        if let Some(mut keyed) = KeyedSgl::from_descriptor(&sqe.sgl1) {
            assert_eq!(keyed.to_descriptor(), sqe.sgl1);
            keyed.address = keyed.address.wrapping_add(memory.remote.address);
            keyed.key = memory.remote.key;
            sqe.sgl1 = keyed.to_descriptor();
        }
        let Some(capsule) = queue.begin_transfer(size_of::<Sqe>() as u32, ()) else {
            return;
        };
        queue.endpoint().copy_in(capsule, sqe.as_bytes());
        queue.add_work(Operation::Send { invalidate: None }, capsule);
        queue.post().expect("room in the send queue");
        outstanding += 1;
        for _ in 0..ITERATIONS {
            tokio::task::yield_now().await;
        }
        if let Poll::Ready(Err(_)) = poll_fn(|cx| Poll::Ready(queue.poll(cx))).await {
            return;
        }
        while queue.next_completed().is_some() {}
        while let Some(response) = queue.next_message() {
            assert_eq!(response.bytes(), SHAPE.message_bytes);
            outstanding = outstanding
                .checked_sub(1)
                .expect("no more responses than commands");
        }
    }
}

/// A Connect to the discovery subsystem, and an Identify.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let keyed = |mut sqe: Sqe, address, length| {
        sqe.sgl1 = KeyedSgl {
            address,
            length,
            key: 0,
            invalidates: true,
        }
        .to_descriptor();
        sqe
    };
    let connect = FabricsCommand::Connect(Connect {
        qid: 0,
        sqsize_z: 31,
        cattr: 0,
        kato_ms: 0,
    });
    let entries = [
        keyed(connect.to_sqe(), 0, 1024),
        keyed(submit::identify(Cns::CONTROLLER, 0), 4096, 4096),
    ];
    vec![[ConnectRequest::new(0, 31, 0).as_bytes(), entries.as_bytes()].concat()]
}
