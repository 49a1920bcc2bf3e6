//! An accepted connection that begins with a handshake. Reading or writing carries out the
//! handshake first, in the connection's own task, so that a slow caller delays no other.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;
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

/// A connection after its handshake, or without one.
pub(super) enum Opened<S> {
    Plain(FirstByte<S>),
    Tls(Box<Revocable<TlsStream<FirstByte<S>>>>),
}

impl<S> TlsSocket<S> {
    pub(super) fn opening(
        opening: BoxFuture<'static, io::Result<Opened<S>>>,
        info: Arc<ConnectionInfo>,
    ) -> TlsSocket<S> {
        TlsSocket { state: State::Opening(opening), info }
    }

    /// Wraps a connection that needs no handshake.
    pub fn plain(socket: S, info: ConnectionInfo) -> TlsSocket<S> {
        let state = State::Open(Opened::Plain(FirstByte { first: None, socket }));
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
        match ready!(self.poll_open(context))? {
            Opened::Plain(socket) => Pin::new(socket).poll_read(context, buffer),
            Opened::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_open(context))? {
            Opened::Plain(socket) => Pin::new(socket).poll_write(context, bytes),
            Opened::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_open(context))? {
            Opened::Plain(socket) => Pin::new(socket).poll_write_vectored(context, slices),
            Opened::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.poll_open(context))? {
            Opened::Plain(socket) => Pin::new(socket).poll_flush(context),
            Opened::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(Opened::Plain(socket)) => Pin::new(socket).poll_shutdown(context),
            State::Open(Opened::Tls(stream)) => Pin::new(stream).poll_shutdown(context),
            State::Opening(_) | State::Closed => Poll::Ready(Ok(())),
        }
    }
}

/// A connection whose first byte was already read, and is returned first.
pub(super) struct FirstByte<S> {
    first: Option<u8>,
    socket: S,
}

impl<S> FirstByte<S> {
    pub fn new(first: u8, socket: S) -> FirstByte<S> {
        FirstByte { first: Some(first), socket }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstByte<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(first) = self.first.take()
        {
            buffer.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstByte<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
