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
    rewriter: Option<Box<HeaderRewriter>>,
    /// Repaired bytes that did not fit into the reader's buffer, starting at `output_offset`.
    output: Vec<u8>,
    output_offset: usize,
}

impl<S> AuthorityFix<S> {
    pub fn new(connection: S) -> AuthorityFix<S> {
        AuthorityFix { connection, rewriter: Some(Box::default()), output: Vec::new(), output_offset: 0 }
    }

    /// Moves as much of the pending output into `buffer` as fits.
    fn copy_output(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = buffer.remaining().min(self.output.len() - self.output_offset);
        buffer.put_slice(&self.output[self.output_offset..self.output_offset + count]);
        self.output_offset += count;

        if self.output_offset == self.output.len() {
            self.output_offset = 0;
            // Keeps the allocation only while more output can follow.
            match self.rewriter {
                Some(_) => self.output.clear(),
                None => self.output = Vec::new(),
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
            if !this.output.is_empty() {
                this.copy_output(buffer);
                return Poll::Ready(Ok(()));
            }
            let Some(rewriter) = &mut this.rewriter else {
                return Pin::new(&mut this.connection).poll_read(context, buffer);
            };

            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            std::task::ready!(Pin::new(&mut this.connection).poll_read(context, &mut read))?;

            let done = if read.filled().is_empty() {
                // The client has closed the connection.
                rewriter.flush(&mut this.output);
                true
            } else {
                rewriter.process(read.filled(), &mut this.output)
            };
            if done {
                this.rewriter = None;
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
const FRAME_HEADER_BYTES: usize = 9;
/// Offsets of the fields in a frame header.
const KIND_OFFSET: usize = 3;
const FLAGS_OFFSET: usize = 4;
const STREAM_OFFSET: usize = 5;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Processes the client's side of a connection frame by frame.
#[derive(Default)]
struct HeaderRewriter {
    state: ParserState,
    /// Number of bytes of the preface seen so far.
    preface_offset: usize,
    /// Original frames of a header block, or the start of any frame, until it is decided how to
    /// handle them.
    buffered: Vec<u8>,
    /// Start of the current frame in `buffered`.
    frame_start: usize,
    /// Header block fragments contained in `buffered`.
    block: Vec<u8>,
    /// This connection has sent an invalid authority.
    saw_invalid_authority: bool,
}

#[derive(Default)]
enum ParserState {
    #[default]
    Preface,
    FrameHeader,
    /// In an irrelevant frame with this many bytes left.
    OtherPayload(usize),
    /// In a frame of a header block with a payload of this length.
    HeaderPayload(usize),
}

/// Number of input bytes processed, and what follows.
enum Step {
    Consumed(usize),
    /// The rest of the connection needs no processing.
    Done(usize),
}

impl HeaderRewriter {
    /// Appends `input` to `out`, replacing invalid `:authority` headers. Buffers incomplete header
    /// blocks. Returns true if the rest of the connection needs no rewriting.
    fn process(&mut self, mut input: &[u8], out: &mut Vec<u8>) -> bool {
        while !input.is_empty() {
            let step = match self.state {
                ParserState::Preface => self.read_preface(input, out),
                ParserState::FrameHeader => self.read_frame_header(input, out),
                ParserState::OtherPayload(remaining) => self.copy_payload(remaining, input, out),
                ParserState::HeaderPayload(length) => self.read_header_payload(length, input, out),
            };

            match step {
                Step::Consumed(consumed) => input = &input[consumed..],
                Step::Done(consumed) => {
                    self.flush(out);
                    out.extend_from_slice(&input[consumed..]);
                    return true;
                }
            }
        }
        false
    }

    /// Moves all buffered bytes to `out` unchanged.
    fn flush(&mut self, out: &mut Vec<u8>) {
        out.append(&mut self.buffered);
    }

    /// Copies the HTTP/2 connection preface, which may arrive in several reads.
    fn read_preface(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let rest = &PREFACE[self.preface_offset..];
        let consumed = rest.len().min(input.len());
        if input[..consumed] != rest[..consumed] {
            // The client does not speak HTTP/2.
            return Step::Done(0);
        }

        out.extend_from_slice(&input[..consumed]);
        self.preface_offset += consumed;
        if self.preface_offset == PREFACE.len() {
            self.state = ParserState::FrameHeader;
        }
        Step::Consumed(consumed)
    }

    fn copy_payload(&mut self, remaining: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let consumed = remaining.min(input.len());
        out.extend_from_slice(&input[..consumed]);
        self.state = if consumed == remaining {
            ParserState::FrameHeader
        } else {
            ParserState::OtherPayload(remaining - consumed)
        };
        Step::Consumed(consumed)
    }

    /// Buffers a frame header and, once it is complete, selects the parser state for the payload.
    fn read_frame_header(&mut self, input: &[u8], out: &mut Vec<u8>) -> Step {
        let missing = self.frame_start + FRAME_HEADER_BYTES - self.buffered.len();
        let consumed = missing.min(input.len());
        self.buffered.extend_from_slice(&input[..consumed]);
        // The pattern matches only once all nine bytes of the header have arrived.
        let &[high, middle, low, kind, _, _, _, _, _] = &self.buffered[self.frame_start..] else {
            return Step::Consumed(consumed);
        };

        // The payload length is a 24-bit big-endian integer.
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let is_inside_block = self.frame_start > 0;
        let expected = if is_inside_block { CONTINUATION } else { HEADERS };
        if kind != expected {
            // No other frame may occur between the frames of a block.
            if is_inside_block {
                return Step::Done(consumed);
            }

            // The frame carries no headers, so it passes through unchanged.
            out.append(&mut self.buffered);
            self.state =
                if length == 0 { ParserState::FrameHeader } else { ParserState::OtherPayload(length) };
            return Step::Consumed(consumed);
        }

        // Stop rewriting rather than buffer an oversized block.
        if self.buffered.len() + length > BLOCK_BYTES_MAX {
            return Step::Done(consumed);
        }
        self.state = ParserState::HeaderPayload(length);
        // An empty frame has no more input to wait for.
        if length == 0 { self.finish_frame(consumed, out) } else { Step::Consumed(consumed) }
    }

    fn read_header_payload(&mut self, length: usize, input: &[u8], out: &mut Vec<u8>) -> Step {
        let frame_end = self.frame_start + FRAME_HEADER_BYTES + length;
        let consumed = (frame_end - self.buffered.len()).min(input.len());
        self.buffered.extend_from_slice(&input[..consumed]);
        if self.buffered.len() == frame_end {
            self.finish_frame(consumed, out)
        } else {
            Step::Consumed(consumed)
        }
    }

    /// Adds a complete frame to the header block. After the last frame, checks the block's
    /// authority and rewrites it if necessary. `consumed` is passed through to the returned step.
    fn finish_frame(&mut self, consumed: usize, out: &mut Vec<u8>) -> Step {
        let frame = &self.buffered[self.frame_start..];
        let Some(fragment) = parse_fragment(frame) else { return Step::Done(consumed) };
        self.block.extend_from_slice(fragment);

        let is_last = frame[FLAGS_OFFSET] & END_HEADERS != 0;
        self.state = ParserState::FrameHeader;
        if !is_last {
            self.frame_start = self.buffered.len();
            return Step::Consumed(consumed);
        }

        self.frame_start = 0;
        let block = std::mem::take(&mut self.block);
        match hpack::fix_authority(&block) {
            hpack::AuthorityCheck::Rewritten(rewritten) => {
                self.saw_invalid_authority = true;
                write_block(&self.buffered, &rewritten, out);
                self.buffered.clear();
                Step::Consumed(consumed)
            }
            // The filter stays on, because this client may send the invalid literal again.
            hpack::AuthorityCheck::Valid if self.saw_invalid_authority => {
                out.append(&mut self.buffered);
                Step::Consumed(consumed)
            }
            hpack::AuthorityCheck::Valid | hpack::AuthorityCheck::Undecodable => Step::Done(consumed),
        }
    }
}

/// Returns the header block fragment of a HEADERS or CONTINUATION frame. Returns `None` if the
/// frame is too short for its padding or priority fields.
fn parse_fragment(frame: &[u8]) -> Option<&[u8]> {
    let kind = frame[KIND_OFFSET];
    let flags = frame[FLAGS_OFFSET];
    let mut payload = &frame[FRAME_HEADER_BYTES..];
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

/// Encodes `block` as HEADERS and CONTINUATION frames. Copies the stream id and the `END_STREAM`
/// flag from the `original` frame, but not its padding or priority.
fn write_block(original: &[u8], block: &[u8], out: &mut Vec<u8>) {
    let stream = &original[STREAM_OFFSET..FRAME_HEADER_BYTES];
    let mut kind = HEADERS;
    let mut flags = original[FLAGS_OFFSET] & END_STREAM;

    let mut chunks = block.chunks(FRAME_BYTES_MAX).peekable();
    while let Some(chunk) = chunks.next() {
        if chunks.peek().is_none() {
            flags |= END_HEADERS;
        }

        // The length field has three bytes, which is enough for `FRAME_BYTES_MAX`.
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
