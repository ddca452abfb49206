//! The first bytes on an NVMe port, which tell a member's TLS handshake from a host's connection.

use weft_transport::hello::classify;

/// A member is recognised by a TLS record only, and never before its hello is whole.
pub fn run(data: &[u8]) {
    let verdict = classify(data);
    if verdict == Some(true) {
        assert_eq!(data[0], 0x16);
    }
    if verdict.is_none() {
        assert!(
            data.len() < 8192,
            "the listener would wait for bytes that it never peeks at"
        );
        assert_ne!(classify(&data[..data.len() / 2]), Some(true));
    }
}

/// A member's ClientHello, and the start of an ICReq.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let prefixed = |body: &[u8]| [&(body.len() as u16).to_be_bytes(), body].concat();
    let extensions = b"\x00\x0d\x00\x04\x00\x02\x04\x03\x00\x10\x00\x14\x00\x12\x11weft-fabric-tls/1";
    let body = [
        &[3, 3][..],
        &[7; 32],
        &[0, 0, 2, 0x13, 1, 1, 0],
        &prefixed(extensions),
    ]
    .concat();
    let message = [&[1, 0][..], &prefixed(&body)].concat();
    let hello = [&[0x16, 3, 1][..], &prefixed(&message)].concat();
    assert_eq!(classify(&hello), Some(true));
    vec![hello, vec![0, 0, 128, 0, 128, 0, 0, 0]]
}
