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
//! judge.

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
        let some = buffer.remaining().min(self.ready.len() - self.taken);
        buffer.put_slice(&self.ready[self.taken..self.taken + some]);
        self.taken += some;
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
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if !this.ready.is_empty() {
                this.hand_out(buffer);
                return Poll::Ready(Ok(()));
            }
            let Some(mender) = &mut this.mender else {
                return Pin::new(&mut this.connection).poll_read(task, buffer);
            };
            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            std::task::ready!(Pin::new(&mut this.connection).poll_read(task, &mut read))?;
            let done = if read.filled().is_empty() {
                mender.give_up(&mut this.ready);
                true
            } else {
                mender.pass(read.filled(), &mut this.ready)
            };
            if done {
                this.mender = None;
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFix<S> {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().connection).poll_write(task, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().connection).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection).poll_flush(task)
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection).poll_shutdown(task)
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
                Place::Preface => self.preface(input, out),
                Place::Head => self.head(input, out),
                Place::Passing(left) => self.passing(left, input, out),
                Place::Block(length) => self.block(length, input, out),
            };
            match step {
                Step::Took(took) => input = &input[took..],
                Step::Done(took) => {
                    self.give_up(out);
                    out.extend_from_slice(&input[took..]);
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

    fn preface(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let rest = &PREFACE[self.preface..];
        let took = rest.len().min(input.len());
        if input[..took] != rest[..took] {
            // Not HTTP/2 as we know it.
            return Step::Done(0);
        }
        out.extend_from_slice(&input[..took]);
        self.preface += took;
        if self.preface == PREFACE.len() {
            self.place = Place::Head;
        }
        Step::Took(took)
    }

    fn passing(&mut self, left: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let took = left.min(input.len());
        out.extend_from_slice(&input[..took]);
        self.place = if took == left { Place::Head } else { Place::Passing(left - took) };
        Step::Took(took)
    }

    /// Reads a frame's header.
    fn head(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let took = (self.frame + FRAME_HEAD - self.held.len()).min(input.len());
        self.held.extend_from_slice(&input[..took]);
        let &[high, middle, low, kind, _, _, _, _, _] = &self.held[self.frame..] else {
            return Step::Took(took);
        };
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let expected = if self.frame == 0 { HEADERS } else { CONTINUATION };
        if kind == expected {
            if self.held.len() + length > BLOCK_BYTES_MAX {
                return Step::Done(took);
            }
            self.place = Place::Block(length);
            // An empty frame has no more input to wait for.
            if length == 0 { self.block_frame(took, out) } else { Step::Took(took) }
        } else if self.frame == 0 {
            out.append(&mut self.held);
            self.place = if length == 0 { Place::Head } else { Place::Passing(length) };
            Step::Took(took)
        } else {
            // No other frame may occur between the frames of a block.
            Step::Done(took)
        }
    }

    fn block(&mut self, length: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let whole = self.frame + FRAME_HEAD + length;
        let took = (whole - self.held.len()).min(input.len());
        self.held.extend_from_slice(&input[..took]);
        if self.held.len() == whole { self.block_frame(took, out) } else { Step::Took(took) }
    }

    /// Handles a complete frame of a header block, of which `took` bytes are from this input.
    fn block_frame(&mut self, took: usize, out: &mut Vec<u8>) -> Step {
        let frame = &self.held[self.frame..];
        let Some(fragment) = fragment(frame) else { return Step::Done(took) };
        self.block.extend_from_slice(fragment);
        let last = frame[4] & END_HEADERS != 0;
        self.place = Place::Head;
        if !last {
            self.frame = self.held.len();
            return Step::Took(took);
        }
        self.frame = 0;
        let block = std::mem::take(&mut self.block);
        match hpack::fix_authority(&block) {
            hpack::Verdict::Bad(mended) => {
                self.needed = true;
                put_block(&self.held, &mended, out);
                self.held.clear();
                Step::Took(took)
            }
            hpack::Verdict::Sound if self.needed => {
                out.append(&mut self.held);
                Step::Took(took)
            }
            hpack::Verdict::Sound | hpack::Verdict::Unclear => Step::Done(took),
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
        (padding, payload) = (usize::from(*length), rest);
    }
    if flags & PRIORITY != 0 {
        payload = payload.get(5..)?;
    }
    payload.get(..payload.len().checked_sub(padding)?)
}

/// Writes a block in new frames with the original stream id and end flag, taken from `held`.
/// Padding and priority are dropped.
fn put_block(held: &[u8], block: &[u8], out: &mut Vec<u8>) {
    let stream = &held[5..FRAME_HEAD];
    let mut kind = HEADERS;
    let mut flags = held[4] & END_STREAM;
    let mut pieces = block.chunks(FRAME_BYTES_MAX).peekable();
    while let Some(piece) = pieces.next() {
        if pieces.peek().is_none() {
            flags |= END_HEADERS;
        }
        // At most 2^14, which fits into three bytes.
        out.extend_from_slice(&(piece.len() as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[kind, flags]);
        out.extend_from_slice(stream);
        out.extend_from_slice(piece);
        (kind, flags) = (CONTINUATION, 0);
    }
}

#[cfg(test)]
mod tests;
