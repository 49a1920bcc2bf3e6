//! Counts bytes and open connections per peer. A connection may be assigned to a peer later,
//! because members identify themselves only with their first call.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Traffic with one peer over all connections since this process started.
#[derive(Debug, Default)]
pub struct Traffic {
    sent: AtomicU64,
    received: AtomicU64,
    open: AtomicU64,
    refused: AtomicU64,
}

impl Traffic {
    /// Returns the number of bytes sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes received.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that were refused for lack of file descriptors.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    pub fn count_refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }
}

/// One connection's share of a peer's traffic.
#[derive(Debug, Default)]
pub struct ConnectionTraffic {
    /// Traffic before the peer was known.
    unassigned: Traffic,
    peer: OnceLock<Arc<Traffic>>,
}

impl ConnectionTraffic {
    /// Creates the counters for a connection whose peer is already known.
    pub fn for_peer(peer: Arc<Traffic>) -> ConnectionTraffic {
        let counters = ConnectionTraffic::default();
        counters.assign_to(&peer);
        counters
    }

    /// Assigns the connection to a peer; only the first call has an effect.
    pub fn assign_to(&self, peer: &Arc<Traffic>) {
        if self.peer.set(peer.clone()).is_ok() {
            peer.open.fetch_add(1, Ordering::Relaxed);
            peer.sent.fetch_add(self.unassigned.sent(), Ordering::Relaxed);
            peer.received.fetch_add(self.unassigned.received(), Ordering::Relaxed);
        }
    }

    fn traffic(&self) -> &Traffic {
        self.peer.get().map_or(&self.unassigned, |peer| peer)
    }
}

impl Drop for ConnectionTraffic {
    fn drop(&mut self) {
        if let Some(peer) = self.peer.get() {
            peer.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// A connection whose bytes are counted.
pub struct Counted<S> {
    connection: S,
    counters: Arc<ConnectionTraffic>,
    _guard: Option<Box<dyn Send>>,
}

impl<S> Counted<S> {
    pub fn new(connection: S, counters: ConnectionTraffic) -> Counted<S> {
        Counted { connection, counters: Arc::new(counters), _guard: None }
    }

    /// Drops `guard` together with the connection.
    pub fn holding(self, guard: impl Send + 'static) -> Counted<S> {
        Counted { _guard: Some(Box::new(guard)), ..self }
    }

    fn count_written(&self, outcome: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = outcome {
            self.counters.traffic().sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        outcome
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.connection).poll_read(context, buffer))?;
        let bytes = (buffer.filled().len() - before) as u64;
        self.counters.traffic().received.fetch_add(bytes, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.connection).poll_write(context, bytes);
        self.count_written(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.connection).poll_write_vectored(context, slices);
        self.count_written(outcome)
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

/// Lets a request identify the peer of its connection.
impl<S> Connected for Counted<S> {
    type ConnectInfo = Arc<ConnectionTraffic>;

    fn connect_info(&self) -> Arc<ConnectionTraffic> {
        self.counters.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn early_traffic_counts_toward_the_first_assigned_peer() -> io::Result<()> {
        let (local, mut remote) = tokio::io::duplex(100);
        let mut counted = Counted::new(local, ConnectionTraffic::default());
        counted.write_all(b"hello").await?;
        remote.write_all(b"hi").await?;
        counted.read_exact(&mut [0; 2]).await?;

        let traffic = Arc::new(Traffic::default());
        counted.connect_info().assign_to(&traffic);
        counted.connect_info().assign_to(&Arc::default());
        counted.write_all(b"!").await?;
        assert_eq!((traffic.sent(), traffic.received(), traffic.open()), (6, 2, 1));

        drop(counted);
        assert_eq!(traffic.open(), 0);
        Ok(())
    }
}
