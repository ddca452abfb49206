//! A TCP proxy that lets a test delay what it carries.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Direction {
    ToTarget,
    ToHost,
}

/// Returns the address of a proxy to `target`. It calls `delay` with the length of each packet before it sends that on.
pub(crate) fn start(
    target: SocketAddr,
    packet_bytes: usize,
    delay: impl Fn(Direction, usize) + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind((target.ip(), 0)).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(target) else {
                return;
            };
            let back = (
                Direction::ToHost,
                far.try_clone().unwrap(),
                near.try_clone().unwrap(),
            );
            for (direction, from, to) in [back, (Direction::ToTarget, near, far)] {
                let delay = delay.clone();
                thread::spawn(move || forward(from, to, packet_bytes, |len| delay(direction, len)));
            }
        }
    });
    address
}

fn forward(mut from: TcpStream, mut to: TcpStream, packet_bytes: usize, delay: impl Fn(usize)) {
    to.set_nodelay(true).unwrap();
    let mut packet = vec![0; packet_bytes];
    while let Ok(len @ 1..) = from.read(&mut packet) {
        delay(len);
        if to.write_all(&packet[..len]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
