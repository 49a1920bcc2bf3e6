//! Writes a complete state as one stream of bytes, the format of `snapshot save`, while writes
//! continue. `reader` verifies and reads it. The token signing key is left out, so that a backup
//! cannot be used to forge tokens.
//!
//! ```text
//!  "TENURE BACKUP 1\n"
//!  frame*     [length u32][kind u8][body]      head, records, metadata pairs, then the end with both counts
//!  zeros      up to a multiple of 512          etcdctl expects a size of 512 n + 32
//!  SHA-256    of everything before
//! ```
//!
//! A records frame contains many `[id 13][length u32][bytes]`, a meta frame many `[length
//! u32][key][length u32][value]`. The head frame contains the caller's description of the backup.

mod reader;

use bytes::{BufMut, Bytes, BytesMut};
use sha2::{Digest, Sha256};
use tenure_state::stored::SIGNING_KEY;
use tenure_state::{Fatal, RecordId};

pub use self::reader::{Item, ReadError, Reader, Summary};

use crate::store::Snapshot;

pub const MAGIC: &[u8; 16] = b"TENURE BACKUP 1\n";
/// Approximate size of a frame.
const FRAME_BYTES: usize = 64 << 10;
const ALIGNMENT: u64 = 512;
const DIGEST_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Head = 1,
    Records = 2,
    Meta = 3,
    End = 4,
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::Head, Kind::Records, Kind::Meta, Kind::End];
}

/// Encodes a snapshot as a backup with the header `head`, and passes it to `send` in chunks. Stops
/// early if `send` returns false.
pub fn write(snapshot: &Snapshot, head: &[u8], send: impl FnMut(Bytes) -> bool) -> Result<(), Fatal> {
    let mut stream = Stream { digest: Sha256::new(), written: 0, send, is_open: true };
    stream.put(Bytes::from_static(MAGIC));
    stream.put_frame(Kind::Head, head);

    let mut body = BytesMut::with_capacity(FRAME_BYTES + 4096);
    let Some(records) = write_records(snapshot, &mut stream, &mut body)? else { return Ok(()) };
    let Some(pairs) = write_meta(snapshot, &mut stream, &mut body)? else { return Ok(()) };

    // The end frame holds both counts, so that a reader can verify that nothing is missing.
    stream.put_frame(Kind::End, &[records.to_be_bytes(), pairs.to_be_bytes()].concat());
    stream.finish();
    Ok(())
}

/// Sends the records in frames of about [`FRAME_BYTES`], which it collects in `body`. Returns their
/// number, or `None` if it stopped early because the receiver is gone.
fn write_records(
    snapshot: &Snapshot,
    stream: &mut Stream<impl FnMut(Bytes) -> bool>,
    body: &mut BytesMut,
) -> Result<Option<u64>, Fatal> {
    let mut records = 0;
    for record in snapshot.records() {
        let (record_id, bytes): (RecordId, Bytes) = record?;
        body.put_slice(&record_id.encode());
        body.put_u32(bytes.len() as u32);
        body.put_slice(&bytes);
        records += 1;

        if body.len() >= FRAME_BYTES {
            let is_open = stream.flush(Kind::Records, body);
            if !is_open {
                return Ok(None);
            }
        }
    }

    stream.flush(Kind::Records, body);
    Ok(Some(records))
}

/// Sends the metadata pairs in frames of about [`FRAME_BYTES`], which it collects in `body`.
/// Returns their number, or `None` if it stopped early because the receiver is gone.
fn write_meta(
    snapshot: &Snapshot,
    stream: &mut Stream<impl FnMut(Bytes) -> bool>,
    body: &mut BytesMut,
) -> Result<Option<u64>, Fatal> {
    let mut pairs = 0;
    for pair in snapshot.meta() {
        let (key, value): (Bytes, Bytes) = pair?;
        // Omit the signing key, so that a backup cannot be used to forge tokens.
        if *key == *SIGNING_KEY {
            continue;
        }

        for field in [key, value] {
            body.put_u32(field.len() as u32);
            body.put_slice(&field);
        }
        pairs += 1;

        if body.len() >= FRAME_BYTES {
            let is_open = stream.flush(Kind::Meta, body);
            if !is_open {
                return Ok(None);
            }
        }
    }

    stream.flush(Kind::Meta, body);
    Ok(Some(pairs))
}

/// Frames and hashes the output. Nothing more is sent once `send` has returned false.
struct Stream<F> {
    digest: Sha256,
    written: u64,
    send: F,
    is_open: bool,
}

impl<F: FnMut(Bytes) -> bool> Stream<F> {
    /// Adds `bytes` to the digest, and sends them unless the receiver is gone.
    fn put(&mut self, bytes: Bytes) {
        self.digest.update(&bytes);
        self.written += bytes.len() as u64;
        if self.is_open {
            self.is_open = (self.send)(bytes);
        }
    }

    /// Sends a frame: the body's length (4 bytes), the kind (1), then the body.
    fn put_frame(&mut self, kind: Kind, body: &[u8]) {
        let mut frame = BytesMut::with_capacity(5 + body.len());
        frame.put_u32(body.len() as u32);
        frame.put_u8(kind as u8);
        frame.put_slice(body);
        self.put(frame.freeze());
    }

    /// Sends the collected bytes as a frame. Returns false if the receiver is gone.
    fn flush(&mut self, kind: Kind, body: &mut BytesMut) -> bool {
        if !body.is_empty() {
            self.put_frame(kind, body);
            body.clear();
        }
        self.is_open
    }

    /// Sends the padding and the SHA-256.
    fn finish(mut self) {
        let padding = (ALIGNMENT - self.written % ALIGNMENT) % ALIGNMENT;
        self.put(Bytes::from(vec![0; padding as usize]));
        debug_assert!(self.written.is_multiple_of(ALIGNMENT));
        let digest = Bytes::copy_from_slice(&self.digest.clone().finalize());
        self.put(digest);
    }
}
