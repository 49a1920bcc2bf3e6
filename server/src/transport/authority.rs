//! Repairs the `:authority` header of some etcd clients between the socket and the HTTP/2 library.
//! clientv3 3.4 sends the endpoint as its user wrote it (`http://10.0.0.1:2379`), and clientv3
//! 3.5.0 a list (`#initially=[10.0.0.1:2379]`). Both are invalid, and the library resets such
//! streams before our code sees them. Go's servers ignore the header, and so do we, so any valid
//! replacement works.
//!
//! The filter reads a client's bytes up to the first header block (RFC 9113, sections 3.4 and 4.1).
//! If the authority is valid, as for almost every client, it switches itself off and costs one
//! comparison per read. Otherwise it rewrites that client's header blocks for the lifetime of the
//! connection. Anything that it does not understand is passed on unchanged for the library to
//! handle.

mod hpack;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// A connection whose incoming headers are repaired.
pub struct AuthorityFix<S> {
    connection: S,
    /// `None` after the filter has switched itself off.
    mender: Option<Box<HeaderRewriter>>,
    /// Repaired bytes that the reader had no room for, starting at `taken`.
    ready: Vec<u8>,
    taken: usize,
}

impl<S> AuthorityFix<S> {
    pub fn new(connection: S) -> AuthorityFix<S> {
        AuthorityFix { connection, mender: Some(Box::default()), ready: Vec::new(), taken: 0 }
    }

    fn hand_out(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = buffer.remaining().min(self.ready.len() - self.taken);
        buffer.put_slice(&self.ready[self.taken..self.taken + count]);
        self.taken += count;

        if self.taken == self.ready.len() {
            self.taken = 0;
            match self.mender {
                Some(_) => self.ready.clear(),
                None => self.ready = Vec::new(),
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFix<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if !this.ready.is_empty() {
                this.hand_out(buffer);
                return Poll::Ready(Ok(()));
            }
            let Some(rewriter) = &mut this.mender else {
                return Pin::new(&mut this.connection).poll_read(context, buffer);
            };

            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            std::task::ready!(Pin::new(&mut this.connection).poll_read(context, &mut read))?;

            let done = if read.filled().is_empty() {
                rewriter.give_up(&mut this.ready);
                true
            } else {
                rewriter.pass(read.filled(), &mut this.ready)
            };
            if done {
                this.mender = None;
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFix<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().connection).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection).poll_shutdown(context)
    }
}

impl<S: Connected> Connected for AuthorityFix<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.connection.connect_info()
    }
}

const READ_BYTES: usize = 4096;
/// Maximum size of a header block, with its frames' headers. Longer ones are passed on unchanged.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// Maximum frame payload that every peer must accept (RFC 9113, section 4.2).
const FRAME_BYTES_MAX: usize = 16 << 10;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Processes the client's side of a connection frame by frame.
#[derive(Default)]
struct HeaderRewriter {
    place: Place,
    /// Number of bytes of the preface seen so far.
    preface: usize,
    /// Original frames of a header block, or the start of any frame, until it is decided how to
    /// handle them.
    held: Vec<u8>,
    /// Start of the current frame in `held`.
    frame: usize,
    /// Header block fragments contained in `held`.
    block: Vec<u8>,
    /// This connection has sent an invalid authority.
    needed: bool,
}

#[derive(Default)]
enum Place {
    #[default]
    Preface,
    Head,
    /// In an irrelevant frame with this many bytes left.
    Passing(usize),
    /// In a frame of a header block with a payload of this length.
    Block(usize),
}

/// Number of input bytes processed, and what follows.
enum Step {
    Took(usize),
    /// The rest of the connection needs no processing.
    Done(usize),
}

impl HeaderRewriter {
    /// Processes input and appends what the library should read. Returns true if later input can
    /// bypass the filter.
    fn pass(&mut self, mut input: &[u8], out: &mut Vec<u8>) -> bool {
        while !input.is_empty() {
            let step = match self.place {
                Place::Preface => self.read_preface(input, out),
                Place::Head => self.head(input, out),
                Place::Passing(remaining) => self.passing(remaining, input, out),
                Place::Block(length) => self.read_header_payload(length, input, out),
            };

            match step {
                Step::Took(consumed) => input = &input[consumed..],
                Step::Done(consumed) => {
                    self.give_up(out);
                    out.extend_from_slice(&input[consumed..]);
                    return true;
                }
            }
        }
        false
    }

    /// Passes on everything still held, unchanged.
    fn give_up(&mut self, out: &mut Vec<u8>) {
        out.append(&mut self.held);
    }

    fn read_preface(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let rest = &PREFACE[self.preface..];
        let consumed = rest.len().min(input.len());
        if input[..consumed] != rest[..consumed] {
            // The client does not speak HTTP/2.
            return Step::Done(0);
        }

        out.extend_from_slice(&input[..consumed]);
        self.preface += consumed;
        if self.preface == PREFACE.len() {
            self.place = Place::Head;
        }
        Step::Took(consumed)
    }

    fn passing(&mut self, remaining: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let consumed = remaining.min(input.len());
        out.extend_from_slice(&input[..consumed]);
        self.place = if consumed == remaining { Place::Head } else { Place::Passing(remaining - consumed) };
        Step::Took(consumed)
    }

    /// Reads a frame's header.
    fn head(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let consumed = (self.frame + FRAME_HEAD - self.held.len()).min(input.len());
        self.held.extend_from_slice(&input[..consumed]);
        let &[high, middle, low, kind, _, _, _, _, _] = &self.held[self.frame..] else {
            return Step::Took(consumed);
        };

        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let expected = if self.frame == 0 { HEADERS } else { CONTINUATION };
        if kind == expected {
            if self.held.len() + length > BLOCK_BYTES_MAX {
                return Step::Done(consumed);
            }
            self.place = Place::Block(length);
            // An empty frame has no more input to wait for.
            if length == 0 { self.block_frame(consumed, out) } else { Step::Took(consumed) }
        } else if self.frame == 0 {
            out.append(&mut self.held);
            self.place = if length == 0 { Place::Head } else { Place::Passing(length) };
            Step::Took(consumed)
        } else {
            // No other frame may occur between the frames of a block.
            Step::Done(consumed)
        }
    }

    fn read_header_payload(&mut self, length: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let frame_end = self.frame + FRAME_HEAD + length;
        let consumed = (frame_end - self.held.len()).min(input.len());
        self.held.extend_from_slice(&input[..consumed]);
        if self.held.len() == frame_end { self.block_frame(consumed, out) } else { Step::Took(consumed) }
    }

    /// Handles a complete frame of a header block, of which `consumed` bytes are from this input.
    fn block_frame(&mut self, consumed: usize, out: &mut Vec<u8>) -> Step {
        let frame = &self.held[self.frame..];
        let Some(fragment) = fragment(frame) else { return Step::Done(consumed) };
        self.block.extend_from_slice(fragment);

        let is_last = frame[4] & END_HEADERS != 0;
        self.place = Place::Head;
        if !is_last {
            self.frame = self.held.len();
            return Step::Took(consumed);
        }

        self.frame = 0;
        let block = std::mem::take(&mut self.block);
        match hpack::fix_authority(&block) {
            hpack::Verdict::Bad(rewritten) => {
                self.needed = true;
                put_block(&self.held, &rewritten, out);
                self.held.clear();
                Step::Took(consumed)
            }
            hpack::Verdict::Sound if self.needed => {
                out.append(&mut self.held);
                Step::Took(consumed)
            }
            hpack::Verdict::Sound | hpack::Verdict::Unclear => Step::Done(consumed),
        }
    }
}

/// Returns the header block fragment of a HEADERS or CONTINUATION frame.
fn fragment(frame: &[u8]) -> Option<&[u8]> {
    let kind = frame[3];
    let flags = frame[4];
    let mut payload = &frame[FRAME_HEAD..];
    if kind != HEADERS {
        return Some(payload);
    }

    let mut padding = 0;
    if flags & PADDED != 0 {
        let (length, rest) = payload.split_first()?;
        padding = usize::from(*length);
        payload = rest;
    }
    if flags & PRIORITY != 0 {
        // Skip the stream dependency (4 bytes) and the weight (1 byte).
        payload = payload.get(5..)?;
    }
    payload.get(..payload.len().checked_sub(padding)?)
}

/// Writes a block in new frames with the original stream id and end flag, taken from `original`.
/// Padding and priority are dropped.
fn put_block(original: &[u8], block: &[u8], out: &mut Vec<u8>) {
    let stream = &original[5..FRAME_HEAD];
    let mut kind = HEADERS;
    let mut flags = original[4] & END_STREAM;

    let mut chunks = block.chunks(FRAME_BYTES_MAX).peekable();
    while let Some(chunk) = chunks.next() {
        if chunks.peek().is_none() {
            flags |= END_HEADERS;
        }

        // At most 2^14, which fits into three bytes.
        out.extend_from_slice(&(chunk.len() as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[kind, flags]);
        out.extend_from_slice(stream);
        out.extend_from_slice(chunk);

        kind = CONTINUATION;
        flags = 0;
    }
}

#[cfg(test)]
mod tests;
