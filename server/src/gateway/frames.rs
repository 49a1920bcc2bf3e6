//! gRPC's message framing: one byte for compression, four for the length, then the message (gRPC
//! over HTTP/2, "Length-Prefixed-Message"). Messages are never compressed, because the gateway and
//! the services run in the same process.

use bytes::{Buf, BufMut, Bytes, BytesMut};

const PREFIX_BYTES: usize = 5;

/// Prepends gRPC's prefix to a message.
pub fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0); // Not compressed.
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

/// Extracts messages from a body that arrives in pieces.
#[derive(Debug, Default)]
pub struct Unframer(BytesMut);

impl Unframer {
    pub fn push(&mut self, chunk: &[u8]) {
        self.0.extend_from_slice(chunk);
    }

    /// Returns the next message, or `None` if more bytes are needed.
    pub fn next(&mut self) -> Option<Bytes> {
        let length = u32::from_be_bytes(self.0.get(1..PREFIX_BYTES)?.try_into().ok()?) as usize;
        if self.0.len() - PREFIX_BYTES < length {
            return None;
        }

        self.0.advance(PREFIX_BYTES);
        Some(self.0.split_to(length).freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn framing_round_trips_byte_by_byte() {
        let mut unframer = Unframer::default();
        let bytes = [frame(b"one"), frame(b""), frame(b"three")].concat();

        let mut found = Vec::new();
        for byte in bytes {
            unframer.push(&[byte]);
            found.extend(unframer.next());
        }

        assert_eq!(found, [&b"one"[..], b"", b"three"]);
        assert_eq!(unframer.next(), None);
    }
}
