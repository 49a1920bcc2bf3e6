//! Moves a future or stream to blocking threads once it turns out to handle much data. Recipes are
//! pure code that cannot yield, but all their data comes through a few calls, from the store or from
//! a shared view, which [`charge`] it before they return it. Small jobs stay on their runtime thread.
//! From the charge that makes a job large, it is polled and dropped on blocking threads.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::{FutureExt, Stream, StreamExt};
use tenure_proto::etcdserverpb::TxnResponse;
use tenure_proto::etcdserverpb::response_op::Response;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use super::{bulk, simulation};
pub use crate::methods::Lane;

/// Maximum number of keys that a job handles on its runtime thread: about a millisecond of work.
const SMALL_KEYS: usize = 512;
/// Number of keys after which a large job lets the next one have its thread.
const KEYS_PER_POLL: usize = 8_192;

/// Permits to poll, by [`Lane`]. They are not those of [`bulk::run`], for which a job may wait.
static LANES: LazyLock<[Semaphore; 3]> = LazyLock::new(|| std::array::from_fn(|_| Semaphore::new(*CORES)));
static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
/// Permits for large jobs of [`Lane::Listing`], held until they end or are [`parked`].
static LISTINGS: Semaphore = Semaphore::const_new(4);

thread_local! {
    /// The account of the job that this thread is polling.
    static CURRENT: Cell<Option<Account>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Default)]
struct Account {
    /// Keys charged for the next item or, on a blocking thread, during this poll.
    charged: usize,
    /// Keys by which the job's state has grown.
    retained: usize,
    is_large: bool,
    is_parked: bool,
}

impl Account {
    /// Returns true if the job must yield: to move to a blocking thread, or to let another job run.
    fn must_pause(self) -> bool {
        if self.is_large {
            self.charged > KEYS_PER_POLL
        } else {
            self.charged.max(self.retained) > SMALL_KEYS
        }
    }

    /// Polls `stream`, and charges its work to this account. Jobs can be nested, so the outer job's
    /// account is restored afterwards.
    fn poll<S: Stream + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
    ) -> Poll<Option<S::Item>> {
        let outer = CURRENT.replace(Some(*self));
        let polled = stream.poll_next_unpin(context);
        *self = CURRENT.replace(outer).unwrap_or_default();
        polled
    }
}

/// Adds `keys` to the work of the current [`Job`]. Yields if the job exceeds its limit, so that it
/// resumes on a blocking thread. Does nothing outside a job.
pub async fn charge(keys: usize) {
    // Cap the charge to one poll's limit. Otherwise a caller that cancels and retries would starve.
    let keys = keys.min(KEYS_PER_POLL);
    CURRENT.set(CURRENT.get().map(|account| Account { charged: account.charged + keys, ..account }));

    poll_fn(|context| {
        if CURRENT.get().is_some_and(Account::must_pause) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}

/// Moves the current [`Job`] to blocking threads. Call it before work of unknown size.
pub async fn leave_runtime() {
    charge(SMALL_KEYS + 1).await;
}

/// Awaits something that depends on other clients. The current [`Job`] must keep nothing large
/// meanwhile, and gives up its place among the listings.
pub async fn parked<F: Future + Unpin>(mut future: F) -> F::Output {
    poll_fn(|context| {
        let polled = future.poll_unpin(context);
        CURRENT.set(CURRENT.get().map(|account| Account { is_parked: polled.is_pending(), ..account }));
        polled
    })
    .await
}

/// Adjusts the number of keys that the current [`Job`] keeps in memory. A job that accumulates many
/// keys moves to blocking threads, even if each of its steps is small.
pub fn retain(keys: isize) {
    let add =
        |account: Account| Account { retained: account.retained.saturating_add_signed(keys), ..account };
    CURRENT.set(CURRENT.get().map(add));
}

/// Counts the keys in a transaction's response, at least one per operation, for [`charge`].
pub fn keys_in(txn: &TxnResponse) -> usize {
    let keys = txn.responses.iter().map(|operation| match &operation.response {
        Some(Response::ResponseRange(range)) => range.kvs.len().max(1),
        Some(Response::ResponseDeleteRange(deleted)) => deleted.prev_kvs.len().max(1),
        Some(Response::ResponseTxn(nested)) => keys_in(nested),
        Some(Response::ResponsePut(_)) | None => 1,
    });
    keys.sum()
}

/// Waits for all polls on blocking threads to finish, and prevents new ones. Call it before runtime
/// shutdown, because polling a timer after shutdown panics.
pub async fn stop() {
    // Each poll holds a permit of its lane, so take all permits and never return them.
    for lane in LANES.iter() {
        if let Ok(permits) = lane.acquire_many(*CORES as u32).await {
            permits.forget();
        }
    }
}

/// Runs `future` as a [`Job`], which moves to blocking threads once it handles many keys.
pub fn run<F>(lane: Lane, future: F) -> impl Future<Output = F::Output> + Send
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut job = Job::new(lane, Box::pin(future).into_stream());
    async move { job.next().await.expect("a future has one output") }
}

/// A stream that is polled by its consumer while it is small. It never runs ahead of the consumer.
pub struct Job<S: Stream + Send + 'static> {
    lane: Lane,
    account: Account,
    /// `None` while the task has it.
    stream: Option<S>,
    /// Produces the next item. A task, because the consumer may stop polling while a permit is due.
    task: Option<JoinSet<Produced<S>>>,
}

type Produced<S> = (Large<S>, Option<<S as Stream>::Item>);

impl<S: Stream + Send + 'static> Job<S> {
    pub fn new(lane: Lane, stream: S) -> Job<S> {
        Job { lane, account: Account::default(), stream: Some(stream), task: None }
    }

    /// Creates a follow-up job for `stream`. If this job has moved to blocking threads, the new job
    /// starts there too.
    pub fn followed_by<T: Stream + Send + 'static>(&self, stream: T) -> Job<T> {
        // The listing is complete, so the next job must not take one of the few listing permits.
        let lane = if self.lane == Lane::Listing { Lane::Bulk } else { self.lane };
        Job { lane, account: self.account, stream: Some(stream), task: None }
    }
}

impl<S: Stream<Item: Send> + Send + Unpin + 'static> Stream for Job<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let Job { lane, account, stream, task } = self.get_mut();

        // A small job is polled on this thread, until a charge makes it large.
        if !account.is_large
            && let Some(stream) = stream.as_mut()
        {
            let polled = account.poll(stream, context);
            account.is_large = account.must_pause();
            if polled.is_ready() {
                account.charged = 0;
            }
            if polled.is_ready() || !account.is_large {
                return polled;
            }
        }

        // A large job lends its stream to a task, which returns it with the next item.
        let task = task.get_or_insert_default();
        if let Some(stream) = stream.take() {
            task.spawn(produce(*lane, Large::new(stream)));
        }

        // The task fails only when the runtime shuts down, which drops the consumer too.
        let Some(Ok((returned, item))) = ready!(task.poll_join_next(context)) else { return Poll::Pending };
        *stream = Some(returned.into_inner());
        Poll::Ready(item)
    }
}

impl<S: Stream + Send + 'static> Drop for Job<S> {
    fn drop(&mut self) {
        if self.account.is_large
            && let Some(stream) = self.stream.take()
        {
            bulk::discard(stream);
        }
    }
}

/// Polls `stream` on blocking threads until it yields an item or ends. Holds no thread while idle.
async fn produce<S: Stream<Item: Send> + Send + Unpin + 'static>(
    lane: Lane,
    mut stream: Large<S>,
) -> Produced<S> {
    let mut listing = None;
    let woken = Arc::new(Woken::default());
    loop {
        // A listing holds a second permit until its item is complete, which bounds the memory in use.
        if lane == Lane::Listing && listing.is_none() {
            listing = acquire(&LISTINGS).await;
        }

        let permit = acquire(&LANES[lane as usize]).await;
        let waker = Waker::from(woken.clone());
        let poll = move || {
            let _permit = permit;
            let mut account = Account { is_large: true, ..Account::default() };
            let polled = account.poll(stream.get_mut(), &mut Context::from_waker(&waker));
            (stream, polled, account.is_parked)
        };

        match simulation::blocking(poll).await {
            Ok((returned, Poll::Ready(item), _)) => return (returned, item),
            Ok((returned, Poll::Pending, is_parked)) => {
                stream = returned;
                listing.take_if(|_| is_parked);
            }
            // The runtime is shutting down, and will drop this task.
            Err(_) => return std::future::pending().await,
        }
        woken.0.notified().await;
    }
}

async fn acquire(permits: &Semaphore) -> Option<SemaphorePermit<'_>> {
    // Simulations in one process must not wait for each other.
    if simulation::is_active() { None } else { permits.acquire().await.ok() }
}

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.notify_one();
    }
}

/// A value that is dropped on a blocking thread, also if its owner is cancelled.
pub struct Large<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Large<T> {
    pub fn new(value: T) -> Large<T> {
        Large(Some(value))
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("present until dropped")
    }

    pub fn into_inner(mut self) -> T {
        self.0.take().expect("present until dropped")
    }
}

impl<T: Send + 'static> Drop for Large<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take() {
            bulk::discard(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use futures::stream;
    use tokio::sync::oneshot;

    use super::*;

    async fn thread_after(keys: usize) -> ThreadId {
        charge(keys).await;
        thread::current().id()
    }

    #[tokio::test]
    async fn job_is_offloaded_when_its_accumulated_work_exceeds_the_limit() {
        let job =
            async { [thread_after(SMALL_KEYS).await, thread_after(1).await, thread_after(1 << 20).await] };
        let threads = run(Lane::Bulk, job).await;
        assert_eq!(threads.map(|id| id == thread::current().id()), [true, false, false]);
    }

    #[tokio::test]
    async fn stream_stays_on_runtime_thread_until_its_state_grows() {
        let items = stream::iter([300, -300, 300, 300]).then(|growth| {
            retain(growth);
            thread_after(300)
        });
        let on_runtime_thread = Job::new(Lane::Bulk, items.boxed()).map(|id| id == thread::current().id());
        assert_eq!(on_runtime_thread.collect::<Vec<_>>().await, [true, true, true, false]);
    }

    #[tokio::test]
    async fn waiting_or_unpolled_jobs_do_not_block_other_jobs() {
        let occupied = LANES[0].acquire_many(*CORES as u32).await;
        let mut stalled = Vec::new();
        for _ in 0..300 {
            let mut job = run(Lane::Bulk, charge(1_000).then(|()| std::future::pending::<()>())).boxed();
            assert!(futures::poll!(&mut job).is_pending());
            stalled.push(job);
        }

        run(Lane::Urgent, charge(1_000)).await;
        drop(occupied);
        run(Lane::Bulk, charge(1_000)).await;
    }

    #[tokio::test]
    async fn parked_listings_let_other_listings_run() {
        for _ in 0..20 {
            let (is_parked, has_parked) = oneshot::channel();
            tokio::spawn(run(Lane::Listing, async {
                leave_runtime().await;
                is_parked.send(()).unwrap();
                parked(std::future::pending::<()>()).await;
            }));
            tokio::time::timeout(std::time::Duration::from_secs(30), has_parked).await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn cancelled_large_job_is_dropped_on_another_thread() {
        struct State(Option<oneshot::Sender<ThreadId>>);
        impl Drop for State {
            fn drop(&mut self) {
                self.0.take().unwrap().send(thread::current().id()).unwrap();
            }
        }

        let (sender, dropped_on) = oneshot::channel();
        let job = run(Lane::Bulk, async {
            let _state = State(Some(sender));
            charge(1_000).await;
        });

        assert!(job.now_or_never().is_none());
        assert_ne!(dropped_on.await.unwrap(), thread::current().id());
    }
}
