//! Delays the HTTP/2 handshake of a connection. gRPC clients send calls to every member that has
//! completed it, so a member that is only loading or catching up must not.
//!
//! Requests are still read meanwhile, and one that is not gRPC, or that asks for the status,
//! releases its connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::{ConnectionInfo, RequestOrigin};

/// Size of the held output from which writes wait too.
const HELD_BYTES_MAX: usize = 4 << 10;

pub struct HeldHandshake<C> {
    connection: C,
    hold: Option<Box<Hold>>,
}

struct Hold {
    release: BoxFuture<'static, ()>,
    info: Arc<ConnectionInfo>,
    output: Vec<u8>,
}

impl<C: Connected<ConnectInfo = RequestOrigin>> HeldHandshake<C> {
    /// Wraps `connection`, whose output is held back until `release` completes.
    pub fn new(connection: C, release: Option<BoxFuture<'static, ()>>) -> HeldHandshake<C> {
        let info = connection.connect_info().connection;
        info.is_held.store(release.is_some(), Relaxed);
        HeldHandshake {
            connection,
            hold: release.map(|release| Box::new(Hold { release, info, output: Vec::new() })),
        }
    }
}

impl<C: AsyncWrite + Unpin> HeldHandshake<C> {
    /// Sends the held output and ends the hold, if it was released.
    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(hold) = &mut self.hold else { return Poll::Ready(Ok(())) };
        if hold.info.is_held.load(Relaxed) && hold.release.as_mut().poll(context).is_pending() {
            return if hold.output.len() < HELD_BYTES_MAX { Poll::Ready(Ok(())) } else { Poll::Pending };
        }

        hold.info.is_held.store(false, Relaxed);
        while !hold.output.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(context, &hold.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => hold.output.drain(..written),
            };
        }
        self.hold = None;
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for HeldHandshake<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(context, buffer)
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for HeldHandshake<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_release(context))?;
        match &mut self.hold {
            Some(hold) => Pin::new(&mut hold.output).poll_write(context, bytes),
            None => Pin::new(&mut self.connection).poll_write(context, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(context))?;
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
