//! Closes an accepted connection whose caller has fallen silent. A caller pings after one of its own
//! election timeouts without a message from this member, and names that timeout in each call.
//!
//! This member's own ping cannot replace this. Its one time limit would have to allow for snapshots, and
//! would then notice too late that a leader can no longer be reached.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

use super::Purpose;
use crate::config::Raft;
use crate::transport::traffic::ConnectionTraffic;

/// Limit on the election timeout that a caller reports. It must admit every valid one.
const TIMEOUT_MS_MAX: u64 = 60_000;
const _: () = assert!(TIMEOUT_MS_MAX >= Raft::ELECTION_TIMEOUT_MAX.as_millis() as u64);

/// The facts about its connection that a call of another member carries.
#[derive(Clone)]
pub struct Accepted {
    pub traffic: Arc<ConnectionTraffic>,
    /// Number of election timeouts for which the connection may be silent.
    silent_timeouts_max: Arc<AtomicU32>,
    /// The longer one of the two members' election timeouts.
    timeout_ms: Arc<AtomicU64>,
}

impl Accepted {
    /// Keeps the connection for as long as the caller waits on a connection for `purpose`.
    pub fn set_purpose(&self, purpose: Purpose) {
        self.silent_timeouts_max.store(purpose.silent_timeouts_max(), Ordering::Relaxed);
    }

    /// Allows for the caller's election timeout, if that is the longer one.
    pub fn allow_timeout(&self, timeout_ms: u64) {
        self.timeout_ms.fetch_max(timeout_ms.min(TIMEOUT_MS_MAX), Ordering::Relaxed);
    }
}

/// A connection that fails once nothing was read or written for too long.
pub struct SilenceLimit<S> {
    connection: S,
    accepted: Accepted,
    /// `None` until the first bytes, because the TLS handshake has a time limit of its own.
    active_at: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<S: Connected<ConnectInfo = Arc<ConnectionTraffic>>> SilenceLimit<S> {
    pub fn new(connection: S, election_timeout: Duration) -> SilenceLimit<S> {
        let silent_timeouts_max = Arc::new(AtomicU32::new(Purpose::Control.silent_timeouts_max()));
        let timeout_ms = Arc::new(AtomicU64::new(election_timeout.as_millis() as u64));
        SilenceLimit {
            accepted: Accepted { traffic: connection.connect_info(), silent_timeouts_max, timeout_ms },
            connection,
            active_at: None,
            timer: Box::pin(sleep(election_timeout)),
        }
    }
}

impl<S> SilenceLimit<S> {
    fn note_activity<T>(&mut self, outcome: Poll<T>) -> Poll<T> {
        if outcome.is_ready() {
            self.active_at = Some(Instant::now());
        }
        outcome
    }

    /// Returns true if the limit has passed. The timer is moved only when it fires, which costs less.
    fn is_overdue(&mut self, context: &mut Context<'_>) -> bool {
        let Some(active_at) = self.active_at else { return false };
        while self.timer.as_mut().poll(context).is_ready() {
            let timeout = Duration::from_millis(self.accepted.timeout_ms.load(Ordering::Relaxed));
            let limit = timeout * self.accepted.silent_timeouts_max.load(Ordering::Relaxed);
            if active_at.elapsed() >= limit {
                return true;
            }
            self.timer.as_mut().reset(active_at + limit);
        }
        false
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Read first, because after a pause of this process, the caller's messages are waiting.
        let outcome = Pin::new(&mut self.connection).poll_read(context, buffer);
        if outcome.is_pending() && self.is_overdue(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.note_activity(outcome)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SilenceLimit<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.connection).poll_write(context, bytes);
        self.note_activity(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.connection).poll_write_vectored(context, slices);
        self.note_activity(outcome)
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

impl<S> Connected for SilenceLimit<S> {
    type ConnectInfo = Accepted;

    fn connect_info(&self) -> Accepted {
        self.accepted.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::transport::traffic::Counted;

    const ELECTION: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn connection_lasts_as_long_as_its_caller_waits() -> io::Result<()> {
        for (purpose, caller_ms, timeouts) in
            [(Purpose::Control, 100, 2), (Purpose::Snapshot, 1_000, 16), (Purpose::Control, 4_000, 8)]
        {
            let (local, mut remote) = tokio::io::duplex(100);
            let mut limited = SilenceLimit::new(Counted::new(local, ConnectionTraffic::default()), ELECTION);
            limited.connect_info().set_purpose(purpose);
            limited.connect_info().allow_timeout(caller_ms);

            // A message that arrived during a long pause of this process is still read.
            for _ in 0..2 {
                remote.write_all(b"x").await?;
                sleep(60 * ELECTION).await;
                limited.read_u8().await?;
            }

            let started = Instant::now();
            assert_eq!(limited.read_u8().await.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
            assert_eq!(started.elapsed(), timeouts * ELECTION);
        }
        Ok(())
    }
}
