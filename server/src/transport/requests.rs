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
use std::sync::atomic::{AtomicU8, Ordering};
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

/// The bits of [`WakeUps::state`]: the two parts of the task that can be due, and a poll in progress.
const REQUESTS: u8 = 1;
const CONNECTION: u8 = 2;
const POLLING: u8 = 4;
/// Number of times that the two parts take turns before the task lets others run.
const ROUNDS_MAX: usize = 4;

tokio::task_local! {
    static CURRENT: RequestExecutor;
}

/// Records which parts of a connection's task are due. The connection and its requests wake each
/// other with every message. The poll in progress serves such a wake-up, without scheduling the task.
#[derive(Default)]
struct WakeUps {
    task: AtomicWaker,
    state: AtomicU8,
}

impl WakeUps {
    fn mark(&self, part: u8) {
        if self.state.fetch_or(part, Ordering::AcqRel) == 0 {
            self.task.wake();
        }
    }

    /// Returns whether `part` is due, and resets that.
    fn take(&self, part: u8) -> bool {
        self.state.fetch_and(!part, Ordering::AcqRel) & part != 0
    }

    /// Ends the poll in progress, unless a part is due.
    fn try_rest(&self) -> bool {
        self.state.compare_exchange(POLLING, 0, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

struct PartWaker(Arc<WakeUps>, u8);

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.mark(self.1);
    }
}

/// Takes the requests of one connection from the HTTP/2 library.
#[derive(Clone, Default)]
pub struct RequestExecutor {
    incoming: Arc<Mutex<Vec<Request>>>,
    wake_ups: Arc<WakeUps>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for RequestExecutor {
    fn execute(&self, request: F) {
        self.incoming.lock().push(Request(Box::pin(request)));
        self.wake_ups.mark(REQUESTS);
    }
}

/// Runs `work` like a further request of the current connection, so that it proceeds while its
/// client does not read. Outside a connection's task, `work` is dropped.
pub fn beside_request(work: impl Future<Output = ()> + Send + 'static) {
    let _ = CURRENT.try_with(|executor| executor.execute(work));
}

/// Returns a set with one future that never completes. `FuturesUnordered` wakes its task again
/// whenever it has polled all its futures, which would double the polls of a set with few.
pub fn quiet_set<F>(pending: F) -> FuturesUnordered<F> {
    FuturesUnordered::from_iter([pending])
}

impl RequestExecutor {
    /// Polls `connection` and the requests that it spawns on this executor, until the connection
    /// has closed and all requests have completed.
    pub async fn drive(self, connection: impl Future) {
        let RequestExecutor { incoming, wake_ups } = self.clone();
        let mut connection = pin!(connection);
        let mut running = quiet_set(Request(Box::pin(std::future::pending())));

        // Disable tokio's cooperative budget, which all requests in this task would have to share.
        // The time limit of `time_slices::is_over` ensures fairness instead.
        let mut requests = pin!(unconstrained(poll_fn(|context| {
            running.extend(incoming.lock().drain(..));
            while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {
                if time_slices::is_over() {
                    context.waker().wake_by_ref();
                    break;
                }
            }
            if running.len() == 1 { Poll::Ready(()) } else { Poll::Pending }
        })));

        let [requests_waker, connection_waker] =
            [REQUESTS, CONNECTION].map(|part| Waker::from(Arc::new(PartWaker(wake_ups.clone(), part))));
        wake_ups.mark(REQUESTS | CONNECTION);
        let mut is_open = true;
        let mut is_idle = true;
        let task = poll_fn(|context| {
            wake_ups.task.register(context.waker());
            wake_ups.state.fetch_or(POLLING, Ordering::AcqRel);

            for _ in 0..ROUNDS_MAX {
                // Poll the requests first, so that the connection sends all responses at once.
                if wake_ups.take(REQUESTS) {
                    is_idle = requests.as_mut().poll(&mut Context::from_waker(&requests_waker)).is_ready();
                }
                if wake_ups.take(CONNECTION) && is_open {
                    is_open =
                        connection.as_mut().poll(&mut Context::from_waker(&connection_waker)).is_pending();
                }

                if wake_ups.try_rest() {
                    return if is_idle && !is_open { Poll::Ready(()) } else { Poll::Pending };
                }
                if time_slices::is_over() {
                    break;
                }
            }
            context.waker().wake_by_ref();
            Poll::Pending
        });
        CURRENT.scope(self, task).await;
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

    #[tokio::test]
    async fn message_of_a_stream_reaches_its_request_without_a_second_poll_of_the_connection() {
        let (socket, mut unread) = mpsc::unbounded_channel();
        let (stream, mut messages) = mpsc::unbounded_channel();
        let (handled, mut results) = mpsc::unbounded_channel();
        let requests = RequestExecutor::default();
        requests.execute(async move {
            beside_request(async move {
                while let Some(polls) = messages.recv().await {
                    handled.send(polls).unwrap();
                }
            });
        });

        // Passes on the number of its polls with each message.
        let mut polls = 0;
        tokio::spawn(requests.drive(poll_fn(move |context| {
            polls += 1;
            while let Poll::Ready(Some(())) = unread.poll_recv(context) {
                stream.send(polls).unwrap();
            }
            Poll::<()>::Pending
        })));

        for expected in 1..=3 {
            socket.send(()).unwrap();
            assert_eq!(results.recv().await, Some(expected));
            for _ in 0..10 {
                yield_now().await;
            }
        }
    }
}
