//! Delays the HTTP/2 handshake of a connection. gRPC clients send calls to every member that has
//! completed it, so a member that is only loading or catching up must not. HTTP/1 is not delayed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// First bytes that an HTTP/2 client sends.
const PREFACE: &[u8] = b"PRI ";

pub struct HeldHandshake<C> {
    connection: C,
    /// Writes wait for this future.
    release: Option<BoxFuture<'static, ()>>,
    is_http2: bool,
}

impl<C> HeldHandshake<C> {
    /// Wraps `connection`. If its client speaks HTTP/2, nothing is written until `release` completes.
    pub fn new(connection: C, release: Option<BoxFuture<'static, ()>>) -> HeldHandshake<C> {
        HeldHandshake { connection, release, is_http2: false }
    }

    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(release) = &mut self.release {
            ready!(release.as_mut().poll(context));
            self.release = None;
        }
        Poll::Ready(())
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for HeldHandshake<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.connection).poll_read(context, buffer))?;

        if self.release.is_some() && !self.is_http2 {
            self.is_http2 = buffer.filled()[before..].starts_with(PREFACE);
            if !self.is_http2 {
                self.release = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for HeldHandshake<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_release(context));
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_release(context));
        Pin::new(&mut self.connection).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

impl<C: Connected> Connected for HeldHandshake<C> {
    type ConnectInfo = C::ConnectInfo;

    fn connect_info(&self) -> C::ConnectInfo {
        self.connection.connect_info()
    }
}
