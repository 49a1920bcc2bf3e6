//! Combines the writes of the HTTP/2 library into few system calls. If a connection supports
//! vectored writes, the library sends each message of 256 bytes or more with its own call, which took
//! half the time of a loaded server, and of the load generator. Otherwise it copies messages below
//! 1 KiB together and writes them at once. So this wrapper reports no support for vectored writes, and
//! joins the two parts in which the library then writes larger messages.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Maximum number of bytes to hold back until more are written or the connection is flushed. Larger
/// writes are worth a call of their own.
const BUFFER_BYTES_MAX: usize = 4 << 10;

/// A connection with combined writes.
pub struct CoalescedWrites<S> {
    connection: S,
    buffer: Vec<u8>,
}

impl<S> CoalescedWrites<S> {
    pub fn new(connection: S) -> CoalescedWrites<S> {
        CoalescedWrites { connection, buffer: Vec::new() }
    }
}

impl<S: AsyncWrite + Unpin> CoalescedWrites<S> {
    /// Writes the buffered bytes.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let written = ready!(Pin::new(&mut self.connection).poll_write(context, &self.buffer))?;
            self.consume(written)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Removes the first `written` bytes from the buffer. Returns `WriteZero` if nothing was
    /// written, so that the caller does not loop forever.
    fn consume(&mut self, written: usize) -> io::Result<()> {
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.buffer.drain(..written);
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedWrites<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // A large write with nothing buffered before it needs no copy.
        if this.buffer.is_empty() && bytes.len() >= BUFFER_BYTES_MAX {
            return Pin::new(&mut this.connection).poll_write(context, bytes);
        }

        // If `bytes` does not fit, send the buffer and `bytes` in one vectored write.
        while this.buffer.len() + bytes.len() > BUFFER_BYTES_MAX && !this.buffer.is_empty() {
            let slices = [IoSlice::new(&this.buffer), IoSlice::new(bytes)];
            let written = ready!(Pin::new(&mut this.connection).poll_write_vectored(context, &slices))?;
            if written > this.buffer.len() {
                let accepted = written - this.buffer.len();
                this.buffer.clear();
                return Poll::Ready(Ok(accepted));
            }
            this.consume(written)?;
        }

        this.buffer.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Returns false, so that the HTTP/2 library copies small messages into one write.
    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.connection).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.connection).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedWrites<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection).poll_read(context, buffer)
    }
}

impl<S: Connected> Connected for CoalescedWrites<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.connection.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// A writer that accepts a limited number of bytes per call and records the calls.
    struct LimitedWriter {
        bytes_max: usize,
        written: Vec<u8>,
        calls: usize,
    }

    impl AsyncWrite for LimitedWriter {
        fn poll_write(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(context, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            slices: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let this = self.get_mut();
            let bytes: Vec<u8> =
                slices.iter().flat_map(|slice| slice.iter().copied()).take(this.bytes_max).collect();

            this.written.extend_from_slice(&bytes);
            this.calls += 1;
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn coalesced_writer(bytes_max: usize) -> CoalescedWrites<LimitedWriter> {
        CoalescedWrites::new(LimitedWriter { bytes_max, written: Vec::new(), calls: 0 })
    }

    #[tokio::test]
    async fn writes_before_flush_share_one_call() -> io::Result<()> {
        let mut writer = coalesced_writer(usize::MAX);

        writer.write_all(&[1; 1_033]).await?;
        writer.write_all(&[2; 2_000]).await?;
        assert_eq!(writer.connection.calls, 0);
        writer.flush().await?;
        assert_eq!((writer.connection.calls, writer.connection.written.len()), (1, 3_033));

        writer.write_all(&[3; 1_033]).await?;
        writer.write_all(&[4; 15_000]).await?;
        writer.flush().await?;
        assert_eq!((writer.connection.calls, writer.connection.written.len()), (2, 3_033 + 16_033));
        Ok(())
    }

    #[tokio::test]
    async fn partial_writes_preserve_content_and_order() -> io::Result<()> {
        for bytes_max in [1, 7, 1_000, 4_096, 5_000, usize::MAX] {
            let mut writer = coalesced_writer(bytes_max);
            let mut expected = Vec::new();

            for length in [1, 4_095, 4_096, 0, 5, 9_000, 4_090, 20, 1_033, 3_063, 3_064, 3_065] {
                let bytes: Vec<u8> =
                    (0..length).map(|offset| ((expected.len() + offset) % 251) as u8).collect();
                writer.write_all(&bytes).await?;
                expected.extend_from_slice(&bytes);
                if length % 2 == 0 {
                    writer.flush().await?;
                }
            }

            writer.shutdown().await?;
            assert!(writer.connection.written == expected, "wrong output at {bytes_max} bytes per call");
        }
        Ok(())
    }
}
