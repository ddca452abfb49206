//! Disks on an NBD server.

use std::io::Cursor;
use std::net::TcpListener;

use weft_image::{Input, Options, Reader};

#[test]
fn an_export_is_read_by_its_name() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let disk = vec![7; (5 << 20) + 512];
    let size = disk.len() as u64;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let find = |name: &str| match name {
                "my disk" => Ok(nbd::Export::<()> {
                    size,
                    ..Default::default()
                }),
                _ => Err(std::io::ErrorKind::NotFound.into()),
            };
            if nbd::server::handshake(&mut stream, find).is_ok() {
                let _ends_with_the_client = nbd::server::transmission(&mut stream, Cursor::new(disk.clone()));
            }
        }
    });
    let error = Input::nbd(&format!("nbd://{address}/other")).err().unwrap();
    weft_message::assert_says!(error, "check the export's name");
    assert!(Input::nbd(&format!("nbds://{address}/my%20disk")).is_err());
    let input = Input::nbd(&format!("nbd://{address}/my%20disk")).unwrap();
    let mut reader = Reader::open(input, Options::default()).unwrap();
    let mut sevens = 0;
    while let Some(chunks) = reader.next_chunks(4).unwrap() {
        sevens += chunks
            .iter()
            .flat_map(|(_, data)| data)
            .filter(|byte| **byte == 7)
            .count() as u64;
    }
    assert_eq!((sevens, reader.finish().unwrap().disk_bytes), (size, size));
}
