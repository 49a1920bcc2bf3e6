//! Fuzzes the repair of `:authority`. The input follows the HTTP/2 preface. The output must not
//! depend on how the input is split, must need no second repair, and must not grow much.

#![no_main]

#[path = "../../src/transport"]
mod transport {
    pub mod authority;
}

use std::assert_matches;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tenure_fuzz::{within_memory, write_seeds};
use tokio::io::{AsyncRead, ReadBuf};
use transport::authority::AuthorityFix;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// `:authority` with the value `http://127.0.0.1:17171` in Huffman code.
const URL: &[u8] = b"\x41\x90\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x05\xd0\xba\x1f";

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| check(input));

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

fn seeds() -> [Vec<u8>; 4] {
    let long_url = [b"\x41\x7f\x01".as_slice(), &[b'/'; 128]].concat();
    [
        [frame(4, 0, b""), frame(1, 4, URL), frame(0, 1, b"data"), frame(1, 4, b"\x83\xbe")].concat(),
        [frame(1, 0x28, b"\x01\0\0\0\0\0\x83\0"), frame(9, 4, URL)].concat(),
        frame(1, 4, b"\x40\x0a:authority\x09localhost"),
        frame(1, 5, &long_url),
    ]
}

fn check(input: &[u8]) {
    let sent = [PREFACE, input].concat();
    let repaired = within_memory(4096 + 16 * sent.len(), || repair(&sent, sent.len()));
    // The shortest Huffman code has five bits.
    assert!(repaired.len() <= sent.len() * 8 / 5);
    assert_eq!(repair(&sent, 1 + input.len() % 13), repaired);
    assert_eq!(repair(&repaired, repaired.len()), repaired);

    if !input.starts_with(PREFACE) {
        assert_eq!(repair(input, 5), input);
    }
}

fn repair(bytes: &[u8], piece_bytes: usize) -> Vec<u8> {
    let mut connection = AuthorityFix::new(Pieces(bytes.chunks(piece_bytes.min(4096))));
    let mut context = Context::from_waker(Waker::noop());
    let mut output = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let mut buffer = ReadBuf::new(&mut buffer);
        let result = Pin::new(&mut connection).poll_read(&mut context, &mut buffer);
        assert_matches!(result, Poll::Ready(Ok(())));
        if buffer.filled().is_empty() {
            return output;
        }
        output.extend_from_slice(buffer.filled());
    }
}

/// A connection that delivers one piece per read.
struct Pieces<'a>(std::slice::Chunks<'a, u8>);

impl AsyncRead for Pieces<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
        buffer.put_slice(self.0.next().unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}
