//! Limits the time for which one connection keeps its thread.
//!
//! The HTTP library works for as long as a socket or a body is ready. So once a time slice is over,
//! these report that they are not ([`Paced`]), and the task lets the runtime poll other sockets and
//! timers.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::metrics::Stopwatch;
use crate::runtime::{bulk, simulation};

const SLICE: Duration = Duration::from_millis(1);
/// Number of full slices in a row after which a client's connection queues with bulk work. A single
/// one may only mean that the kernel has preempted the thread.
const FULL_SLICES_MAX: usize = 3;
/// Bytes that pass in every slice, even if it is over, so that no direction starves. Writing is
/// cheap and frees memory, whereas reading brings more work.
const READ_BYTES_MIN: usize = 4 << 10;
const WRITE_BYTES_MIN: usize = 256 << 10;

thread_local! {
    /// The start of the current slice; `None` outside of a connection's task.
    static SLICE_START: Cell<Option<Stopwatch>> = const { Cell::new(None) };
    static SLICE_NUMBER: Cell<u64> = const { Cell::new(0) };
}

/// The other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Remote {
    Client,
    /// Never waits for bulk work, because it sends heartbeats and renewals.
    Member,
}

/// Returns true if the connection being polled has used up its time slice ([`SLICE`]).
pub fn is_over() -> bool {
    SLICE_START.get().is_some_and(|start| start.elapsed() >= SLICE)
}

/// Drives a connection to completion, yielding after each poll that uses up a time slice
/// ([`SLICE`]). A client that uses up several slices in a row is scheduled as bulk work.
pub async fn in_time_slices(remote: Remote, mut connection: Pin<&mut impl Future>) {
    let mut full_slices = 0;
    loop {
        // Completes when the connection has ended or has used up a time slice.
        let time_slice = poll_fn(|context| {
            // A simulation must not depend on the machine's speed.
            SLICE_START.set((!simulation::is_active()).then(Stopwatch::start));
            SLICE_NUMBER.set(SLICE_NUMBER.get() + 1);
            let has_ended = connection.as_mut().poll(context).is_ready();
            full_slices = if is_over() { full_slices + 1 } else { 0 };
            SLICE_START.set(None);

            if has_ended || full_slices > 0 { Poll::Ready(has_ended) } else { Poll::Pending }
        });
        let has_ended = time_slice.await;
        if has_ended {
            return;
        }

        if remote == Remote::Client && full_slices >= FULL_SLICES_MAX {
            bulk::turn().await;
        } else {
            // `FuturesUnordered` gives the yield its own waker, so other wake-ups cannot cut it
            // short.
            FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
        }
    }
}

/// A socket or a body that pauses when the slice is over.
pub struct Paced<T> {
    inner: T,
    read: Progress,
    written: Progress,
    read_bytes_max: usize,
}

/// The bytes that have passed in one slice.
#[derive(Default)]
struct Progress {
    slice: u64,
    bytes: usize,
}

impl Progress {
    /// Yields if the time slice is used up and at least `bytes_min` bytes were transferred in it.
    fn poll_proceed(&mut self, bytes_min: usize, context: &Context<'_>) -> Poll<()> {
        // The byte count restarts with each time slice.
        if self.slice != SLICE_NUMBER.get() {
            *self = Progress { slice: SLICE_NUMBER.get(), bytes: 0 };
        }
        if self.bytes < bytes_min || !is_over() {
            return Poll::Ready(());
        }

        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<T> Paced<T> {
    pub fn new(inner: T) -> Paced<T> {
        Paced { inner, read: Progress::default(), written: Progress::default(), read_bytes_max: usize::MAX }
    }

    /// Limits the size of each read from a socket.
    pub fn with_read_limit(self, read_bytes_max: usize) -> Paced<T> {
        Paced { read_bytes_max, ..self }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.read.poll_proceed(READ_BYTES_MIN, context));

        let capacity = buffer.remaining();
        let read = if capacity <= self.read_bytes_max {
            Pin::new(&mut self.inner).poll_read(context, buffer)
        } else {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(self.read_bytes_max));
            let read = Pin::new(&mut self.inner).poll_read(context, &mut part);
            let length = part.filled().len();
            buffer.advance(length);
            read
        };
        self.read.bytes += capacity - buffer.remaining();
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.written.poll_proceed(WRITE_BYTES_MIN, context));

        let written = ready!(Pin::new(&mut self.inner).poll_write(context, bytes))?;
        self.written.bytes += written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(context)
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Paced<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        ready!(self.read.poll_proceed(READ_BYTES_MIN, context));

        let frame = Pin::new(&mut self.inner).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            self.read.bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use hyper::rt::Executor;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::transport::requests::RequestExecutor;

    thread_local! {
        static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    fn use_up_slice() {
        while !is_over() {}
        STEPS.set(STEPS.get() + 1);
    }

    /// Runs a connection until it has made 50 steps, and checks that other tasks run in between.
    async fn assert_yields(remote: Remote, connection: impl Future + Send + 'static) {
        STEPS.set(0);
        tokio::spawn(async move { in_time_slices(remote, pin!(connection)).await });

        while STEPS.get() < 50 {
            let before = STEPS.get();
            tokio::task::yield_now().await;
            assert!(STEPS.get() - before <= 4, "{} steps in one round", STEPS.get() - before);
        }
    }

    #[tokio::test]
    async fn connection_with_many_requests_yields() {
        for (remote, requests_end) in [(Remote::Client, true), (Remote::Member, false)] {
            let requests = RequestExecutor::default();
            for _ in 0..50 {
                requests.execute(async move {
                    use_up_slice();
                    if !requests_end {
                        std::future::pending::<()>().await;
                    }
                });
            }

            assert_yields(remote, requests.drive(async {})).await;
        }
    }

    #[tokio::test]
    async fn connection_with_a_fast_socket_yields() {
        let connection = async {
            let mut socket = Paced::new(tokio::io::join(tokio::io::repeat(0), tokio::io::sink()));
            let mut buffer = vec![0; WRITE_BYTES_MIN];
            for step in 0..50 {
                let transferred =
                    if step < 25 { socket.read(&mut buffer).await } else { socket.write(&buffer).await };
                assert_eq!(transferred.unwrap(), WRITE_BYTES_MIN);
                use_up_slice();
            }
        };

        assert_yields(Remote::Client, connection).await;
    }
}
