use std::convert::Infallible;

use axum::Router;
use axum::body::{Body, Bytes};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tonic::codegen::{Service as _, http};
use tonic::transport::Endpoint;

use super::*;

/// Starts a gRPC server whose replies never end.
async fn endless_server(limits: Limits) -> (SocketAddr, Table) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listener = BoundedListener::new(vec![listener], limits);
    let table = Arc::clone(&listener.table);
    let endless = async || Body::from_stream(futures_util::stream::pending::<Result<Bytes, Infallible>>());
    let routes = Router::new().fallback(endless).into();
    tokio::spawn(grpc::serve(
        listener,
        routes,
        Default::default(),
        std::future::pending(),
    ));
    (address, table)
}

/// Opens a connection from the loopback address `from`, and a stream on it. The connection outlives the stream.
async fn open_stream(address: SocketAddr, from: u8) -> Option<(impl Sized, impl Sized)> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let endpoint = endpoint.local_address(Some([127, 0, 0, from].into()));
    let mut channel = endpoint.connect().await.ok()?;
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.ok()?;
    let request = http::Request::post("/stream").body(tonic::body::Body::empty());
    let reply = channel.call(request.unwrap()).await.ok()?;
    Some((channel, reply))
}

async fn open_silent(address: SocketAddr) -> TcpStream {
    TcpSocket::new_v4().unwrap().connect(address).await.unwrap()
}

async fn wait_until_closed(mut stream: TcpStream) {
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

fn busy_peers(table: &Table) -> Vec<IpAddr> {
    let table = lock(table);
    let busy = table.iter().filter(|(_, usage)| lock(usage).requests > 0);
    busy.map(|((peer, _), _)| peer.ip()).collect()
}

#[tokio::test]
async fn a_stream_outlasts_the_timeouts_and_its_connection_closes_after_it() {
    let limits = Limits {
        first_request: Duration::from_secs(2),
        idle: Duration::from_millis(100),
        ..Limits::CONTROL
    };
    let (address, table) = endless_server(limits).await;
    let (_channel, stream) = open_stream(address, 1).await.unwrap();
    wait_until_closed(open_silent(address).await).await;
    assert_eq!(busy_peers(&table).len(), 1);
    drop(stream);
    while !lock(&table).is_empty() {
        tokio::time::sleep(limits.idle).await;
    }
}

#[tokio::test]
async fn at_the_limit_idle_connections_go_first_and_then_those_of_the_machine_with_most() {
    let limits = Limits {
        connections_max: 3,
        first_request: Duration::from_secs(3600),
        ..Limits::CONTROL
    };
    let (address, table) = endless_server(limits).await;
    let mut streams = vec![open_stream(address, 1).await.unwrap()];
    let silent = [open_silent(address).await, open_silent(address).await];
    for oldest in silent {
        streams.push(open_stream(address, 1).await.unwrap());
        wait_until_closed(oldest).await;
    }
    assert!(open_stream(address, 1).await.is_none());
    streams.push(open_stream(address, 2).await.unwrap());
    assert!(open_stream(address, 2).await.is_none());
    assert_eq!(
        busy_peers(&table),
        [1, 1, 2].map(|last| IpAddr::from([127, 0, 0, last]))
    );
}

#[tokio::test]
async fn only_a_connection_that_carries_volume_data_leaves_the_callers_thread() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let routes =
        Router::new().fallback(async || [("thread", std::thread::current().name().unwrap().to_owned())]);
    tokio::spawn(serve_grpc(
        vec![listener],
        routes.into(),
        Default::default(),
        std::future::pending(),
    ));
    for (path, moves) in [
        ("/weft.admin.v1.Data/Read", true),
        ("/weft.metadata.v1.Raft/Append", false),
    ] {
        let mut channel = endpoint.connect().await.unwrap();
        let mut has_moved = false;
        for _ in 0..3 {
            std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            let request = http::Request::post(path)
                .body(tonic::body::Body::empty())
                .unwrap();
            has_moved = channel.call(request).await.unwrap().headers()["thread"] == "weft-bulk";
        }
        assert_eq!(has_moved, moves, "{path}");
    }
}
