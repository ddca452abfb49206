//! A message with its advice and its cause in a gRPC status or reply.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use weft_message::{Message, shorten};

/// The header with the encoded message. The status itself has only the text.
const HEADER: &str = "weft-message-bin";

/// Largest encoded message that is sent. HTTP/2 clients accept 16 KiB of headers in all.
const ENCODED_BYTES_MAX: usize = 4096;

/// Returns a status from which [`message_of`] reads `message`.
#[must_use]
pub fn status_with(code: Code, message: &Message) -> Status {
    let message = message.map_text(shorten);
    let mut status = Status::new(code, message.as_str());
    let encoded = message.encode();
    if encoded.len() <= ENCODED_BYTES_MAX {
        let value = MetadataValue::from_bytes(&encoded);
        status.metadata_mut().insert_bin(HEADER, value);
    }
    status
}

/// Returns the message of `status`, with its data if the server has sent any.
#[must_use]
pub fn message_of(status: &Status) -> Message {
    let encoded = status
        .metadata()
        .get_bin(HEADER)
        .and_then(|value| value.to_bytes().ok());
    let decoded = encoded.and_then(|encoded| Message::decode(&encoded));
    decoded.unwrap_or_else(|| status.message().into())
}

/// Returns the data of the `messages` in a reply, whose sealed form has only their text.
pub(crate) fn encode_all<'a>(messages: impl IntoIterator<Item = &'a mut Message>) -> Vec<Vec<u8>> {
    messages.into_iter().map(|message| message.encode()).collect()
}

/// Gives the `messages` of a reply the data that [`encode_all`] has returned.
pub(crate) fn restore_all<'a>(messages: impl IntoIterator<Item = &'a mut Message>, encoded: &[Vec<u8>]) {
    for (message, encoded) in messages.into_iter().zip(encoded) {
        if let Some(decoded) = Message::decode(encoded) {
            *message = decoded;
        }
    }
}
