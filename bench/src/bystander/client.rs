//! The bystanders: one client per member that renews a lease and writes a key. They share no thread
//! and no connection with the job, so that the load generator cannot delay them.

use std::cell::Cell;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::future::{join, join_all, try_join_all};
use tenure_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::driver::grant;
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::paths::{LEASE_KEEP_ALIVE, PUT};
use crate::runtime::runtime;

/// Pause between a response and the next request.
const PAUSE: Duration = Duration::from_millis(10);
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Worst results of all bystanders.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) longest_renewal: Cell<Duration>,
    pub(super) longest_put: Cell<Duration>,
    pub(super) is_lease_lost: Cell<bool>,
}

/// Handle to the bystanders' thread. Dropping it ends the thread.
pub(super) struct Clients {
    finishing: watch::Sender<bool>,
    cancel: oneshot::Sender<()>,
    thread: JoinHandle<Observations>,
}

impl Clients {
    /// Starts one bystander per endpoint, and returns once each has a lease of `ttl` seconds.
    pub(super) async fn start(endpoints: Vec<Endpoint>, ttl: i64) -> Result<Self, Failure> {
        let runtime = runtime(1)?;
        let (finishing, is_finishing) = watch::channel(false);
        let (cancel, cancelled) = oneshot::channel();
        let (report_start, started) = oneshot::channel();

        let thread = std::thread::spawn(move || {
            let observations = Observations::default();
            let work = async {
                let connecting =
                    endpoints.iter().map(|endpoint| Client::connect(endpoint, ttl, &is_finishing));
                let clients = try_join_all(connecting).await;
                let connected = clients.as_ref().map(|_| ()).map_err(Failure::clone);
                report_start.send(connected).ok();

                // If connecting failed, there are no clients to run and the thread ends.
                join_all(clients.iter().flatten().map(|client| client.run(&observations))).await;
            };

            runtime.block_on(async {
                tokio::select! {
                    () = work => {}
                    _ = cancelled => {}
                }
            });
            observations
        });

        let timed_out = |_| {
            Failure::timed_out(format!("the bystanders' leases were not granted within {START_TIMEOUT:?}"))
        };
        let started = tokio::time::timeout(START_TIMEOUT, started).await.map_err(timed_out)?;
        started.expect("the thread reports its start")?;
        Ok(Self { finishing, cancel, thread })
    }

    /// Waits until each client has completed a final put and renewal, to detect any expired lease.
    pub(super) async fn finish(&self) {
        self.finishing.send_replace(true);
        // The thread drops the receiver when all bystanders have finished.
        self.finishing.closed().await;
    }

    /// Stops the clients and returns their observations, including the latency so far of any
    /// requests still in flight.
    pub(super) fn stop(self) -> Observations {
        drop(self.cancel);
        self.thread.join().expect("the thread does not panic")
    }
}

struct Client<'a> {
    endpoint: &'a Endpoint,
    connection: Connection,
    lease: i64,
    is_finishing: &'a watch::Receiver<bool>,
}

impl<'a> Client<'a> {
    async fn connect(
        endpoint: &'a Endpoint,
        ttl: i64,
        is_finishing: &'a watch::Receiver<bool>,
    ) -> Result<Self, Failure> {
        let connection = Connection::open(endpoint).await?;
        let lease = grant(&connection, 0, ttl).await?;
        Ok(Self { endpoint, connection, lease, is_finishing })
    }

    /// Renews the lease and writes a key, concurrently, until the bystanders are asked to finish.
    async fn run(&self, observations: &Observations) {
        let renewals = self.repeat(&observations.longest_renewal, async |connection| {
            let request = LeaseKeepAliveRequest { id: self.lease };
            let mut responses = connection.method(LEASE_KEEP_ALIVE).send(&request).await?;
            let response = responses.next().await?;
            let response =
                response.ok_or_else(|| Failure::wrong_response("the keepalive stream has ended"))?;
            if decode::<LeaseKeepAliveResponse>(response)?.ttl <= 0 {
                observations.is_lease_lost.set(true);
            }

            // Dropping an open stream resets it, and servers limit the rate of resets.
            responses.discard().await.map(drop)
        });

        let put = PutRequest { key: "bystander".into(), value: "x".into(), ..Default::default() };
        let puts = self.repeat(&observations.longest_put, async |connection| {
            connection.method(PUT).call(&put).await.map(drop)
        });
        join(renewals, puts).await;
    }

    /// Sends `request` in a loop until asked to finish. Records the highest latency, including
    /// retries, in `longest`.
    async fn repeat(
        &self,
        longest: &Cell<Duration>,
        request: impl AsyncFn(&Connection) -> Result<(), Failure>,
    ) {
        let mut connection = self.connection.clone();
        let mut is_last = false;
        while !is_last {
            // The flag is read first, so that the last request starts after the job has ended.
            is_last = *self.is_finishing.borrow();

            // The timer records the latency when it is dropped, also if this future is cancelled.
            let timer = Timer { started: Instant::now(), longest };
            while let Err(failure) = request(&connection).await {
                sleep(PAUSE).await;
                if failure.is_disconnected() {
                    connection = Connection::open(self.endpoint).await.unwrap_or(connection);
                }
            }
            drop(timer);

            sleep(PAUSE).await;
        }
    }
}

/// Records a wait when it is dropped, so that a cancelled wait counts too.
struct Timer<'a> {
    started: Instant,
    longest: &'a Cell<Duration>,
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.longest.update(|longest| longest.max(self.started.elapsed()));
    }
}
