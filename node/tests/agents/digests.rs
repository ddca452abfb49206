//! A bit that the network flips is never stored or returned.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use weft_block::Device;

use crate::common::{
    cluster, connect_by, expect_chunk, folder, on_host, pattern, run, volume_with, write_chunk,
};

/// Flips a bit of the test's data, as often as `flips` says.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, flips: Arc<AtomicU32>) {
    let data = pattern(0, 1);
    let mut buffer = vec![0; 1 << 16];
    while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
        let found = buffer[..bytes]
            .windows(32)
            .position(|window| *window == data[..32]);
        if let Some(at) = found.filter(|_| flips.load(Ordering::Relaxed) > 0) {
            flips.fetch_sub(1, Ordering::Relaxed);
            buffer[at] ^= 8;
        }
        if to.write_all(&buffer[..bytes]).await.is_err() {
            break;
        }
    }
}

async fn faulty_switch(listener: TcpListener, target: SocketAddr, flips: Arc<AtomicU32>) {
    while let Ok((near, _)) = listener.accept().await {
        let (from_host, to_host) = near.into_split();
        let (from_target, to_target) = TcpStream::connect(target).await.unwrap().into_split();
        tokio::task::spawn_local(carry(from_host, to_target, flips.clone()));
        tokio::task::spawn_local(carry(from_target, to_host, flips.clone()));
    }
}

#[test]
fn a_host_without_options_repeats_what_the_network_has_damaged() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    let owner = agents.list[agents.owner("v").unwrap()].config.nvme_listen;
    on_host(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let flips = Arc::new(AtomicU32::new(1));
        tokio::task::spawn_local(faulty_switch(listener, owner, flips.clone()));
        let device: Device = std::rc::Rc::new(connect_by(vec![address], &subnqn).await);
        write_chunk(&device, 0, 1).await.unwrap();
        assert_eq!(flips.swap(1, Ordering::Relaxed), 0);
        expect_chunk(&device, 0, 1).await;
        assert_eq!(flips.load(Ordering::Relaxed), 0);
    });
    for (option, ending) in [
        ("", "-l -1 -g -G"),
        (" --digests header", "-l -1 -g"),
        (" --digests none", "-l -1"),
    ] {
        let attached = run(
            &agents,
            &format!("volume attach v --shared --host nqn.other{option}"),
        );
        assert!(
            attached["connect"][0].as_str().unwrap().ends_with(ending),
            "{attached}"
        );
    }
}
