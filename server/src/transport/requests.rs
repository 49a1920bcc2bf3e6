//! Runs the requests of an HTTP/2 connection in the connection's own task. A task of its own for
//! each request would cost as much as reading and serving a small one.
//!
//! The requests run without tokio's cooperative budget. A connection has a time slice instead: once
//! [`time_slices::is_over`] (after a millisecond), the loop in [`RequestExecutor::drive`] stops at
//! the next request that completes, and pending requests wake themselves, which makes
//! `FuturesUnordered` yield. Sockets and bodies pause too ([`time_slices::Paced`]). A slice therefore
//! lasts a millisecond plus a few polls of requests. Nothing interrupts a single poll, so a handler
//! must split long work into steps or move it to a blocking thread.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::task::unconstrained;

use super::time_slices;

struct Request(Pin<Box<dyn Future<Output = ()> + Send>>);

impl Future for Request {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let poll = self.0.as_mut().poll(context);
        // Waking here makes `FuturesUnordered` yield instead of polling all remaining requests.
        if poll.is_pending() && time_slices::is_over() {
            context.waker().wake_by_ref();
        }
        poll
    }
}

/// The waker of a connection. A request wakes it with each response, just before the task polls the
/// connection anyway. Passing that on would schedule the task a second time.
#[derive(Default)]
struct ConnectionWaker {
    task: AtomicWaker,
    is_poll_due: AtomicBool,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_poll_due.swap(true, Ordering::AcqRel) {
            self.task.wake();
        }
    }
}

/// Takes the requests of one connection from the HTTP/2 library.
#[derive(Clone, Default)]
pub struct RequestExecutor {
    incoming: Arc<Mutex<Vec<Request>>>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for RequestExecutor {
    fn execute(&self, request: F) {
        self.incoming.lock().push(Request(Box::pin(request)));
    }
}

impl RequestExecutor {
    /// Polls `connection` and the requests that it spawns on this executor, until the connection
    /// has closed and all requests have completed.
    pub async fn drive(self, connection: impl Future) {
        let mut connection = pin!(connection);
        let mut running = FuturesUnordered::new();

        // Disable tokio's cooperative budget, which all requests in this task would have to share.
        // The time limit of `time_slices::is_over` ensures fairness instead.
        let mut requests = pin!(unconstrained(poll_fn(|context| {
            running.extend(std::mem::take(&mut *self.incoming.lock()));
            while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {
                if time_slices::is_over() {
                    context.waker().wake_by_ref();
                    break;
                }
            }
            if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })));

        let wake_ups = Arc::new(ConnectionWaker::default());
        let waker = Waker::from(wake_ups.clone());
        let mut is_open = true;
        poll_fn(|context| {
            // Poll the requests first, so that the connection sends all responses at once.
            wake_ups.is_poll_due.swap(true, Ordering::AcqRel);
            let mut requests_done = requests.as_mut().poll(context);
            if is_open {
                wake_ups.task.register(context.waker());
                // A swap, so that the poll sees the causes of the wake-ups that were not passed on.
                wake_ups.is_poll_due.swap(false, Ordering::AcqRel);
                is_open = connection.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();
                // The connection has read new requests. Nothing else would wake this task for them.
                if !self.incoming.lock().is_empty() {
                    requests_done = requests.as_mut().poll(context);
                }
            }
            if is_open { Poll::Pending } else { requests_done }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn response_polls_its_connection_once() {
        let (respond, response) = oneshot::channel();
        let (socket, mut unsent) = mpsc::unbounded_channel();
        let requests = RequestExecutor::default();
        let request_socket = socket.clone();
        requests.execute(async move { request_socket.send(response.await).unwrap() });

        // Records the number of responses that each poll finds.
        let polls = Arc::new(Mutex::new(Vec::new()));
        let recorded = polls.clone();
        tokio::spawn(requests.drive(poll_fn(move |context| {
            recorded.lock().push(unsent.len());
            while let Poll::Ready(Some(_)) = unsent.poll_recv(context) {}
            Poll::<()>::Pending
        })));
        let settle = async || {
            for _ in 0..10 {
                yield_now().await;
            }
            std::mem::take(&mut *polls.lock())
        };
        settle().await;

        respond.send(()).unwrap();
        assert_eq!(settle().await, [1]);

        socket.send(Ok(())).unwrap();
        assert_eq!(settle().await, [1], "a wake-up from outside the task is passed on");
    }
}
