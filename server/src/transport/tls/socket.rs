//! An accepted connection that begins with a handshake. Reading or writing carries out the
//! handshake first, in the connection's own task, so that a slow caller delays no other.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

use super::revocable::Revocable;
use crate::transport::{Caller, ConnectionInfo, RequestOrigin};

pub struct TlsSocket<S> {
    state: State<S>,
    info: Arc<ConnectionInfo>,
}

enum State<S> {
    Opening(BoxFuture<'static, io::Result<Opened<S>>>),
    Open(Opened<S>),
    /// The handshake failed.
    Closed,
}

/// A connection without a handshake, or after one.
pub(super) type Opened<S> = Either<BufReader<S>, Box<Revocable<TlsStream<BufReader<S>>>>>;

/// Wraps a connection so that its first byte can be inspected. Larger reads bypass the buffer.
pub(super) fn peekable<S: AsyncRead>(socket: S) -> BufReader<S> {
    BufReader::with_capacity(1, socket)
}

impl<S: AsyncRead> TlsSocket<S> {
    pub(super) fn opening(
        opening: BoxFuture<'static, io::Result<Opened<S>>>,
        info: Arc<ConnectionInfo>,
    ) -> TlsSocket<S> {
        TlsSocket { state: State::Opening(opening), info }
    }

    /// Wraps a connection that needs no handshake.
    pub fn plain(socket: S, info: ConnectionInfo) -> TlsSocket<S> {
        let state = State::Open(Either::Left(peekable(socket)));
        TlsSocket { state, info: Arc::new(info) }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsSocket<S> {
    /// Drives a pending handshake, and returns the open connection.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut Opened<S>>> {
        if let State::Opening(opening) = &mut self.state {
            let opened = ready!(opening.as_mut().poll(context));
            match opened {
                Ok(opened) => self.state = State::Open(opened),
                Err(error) => {
                    self.state = State::Closed;
                    return Poll::Ready(Err(error));
                }
            }
        }

        Poll::Ready(match &mut self.state {
            State::Open(opened) => Ok(opened),
            State::Opening(_) | State::Closed => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl<S> Connected for TlsSocket<S> {
    type ConnectInfo = RequestOrigin;

    fn connect_info(&self) -> RequestOrigin {
        RequestOrigin { connection: self.info.clone(), caller: Caller::Anonymous }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(ready!(self.poll_open(context))?).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(ready!(self.poll_open(context))?).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(ready!(self.poll_open(context))?).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(ready!(self.poll_open(context))?).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(opened) => Pin::new(opened).poll_shutdown(context),
            State::Opening(_) | State::Closed => Poll::Ready(Ok(())),
        }
    }
}
