//! The input of a workload: server addresses, load, data, and the stop signal.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::timeout;

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint};
use crate::progress::Progress;
use crate::run::{Caller, Limit, Measured, Run};
use crate::stop::Stop;

/// Time limit for preparations, such as filling keys and granting leases.
const SETUP_TIMEOUT: Duration = Duration::from_mins(15);

/// Number of callers for preparations, enough to keep any server busy.
const SETUP_CALLERS: usize = 64;

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) load: Load,
    pub(crate) keys: Keys,
    pub(crate) value_size: usize,
    /// Processes whose CPU time and memory are measured; may be empty.
    pub(crate) server_pids: Vec<u32>,
    pub(crate) progress: Progress,
    pub(crate) stop: Stop,
}

/// The amount of load to generate.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) limit: Limit,
}

/// Returns the default number of connections: one per 16 clients, as is typical for etcd's
/// benchmark tool. Rounds up to a multiple of `endpoints`, so that members are loaded evenly.
pub(crate) fn connections_for(clients: usize, endpoints: usize) -> usize {
    (clients / 16).max(1).next_multiple_of(endpoints.max(1))
}

impl Session {
    /// Opens the connections, distributed over the endpoints.
    pub(crate) async fn connect(&self) -> Result<Vec<Connection>, Failure> {
        let mut connections: Vec<Connection> = Vec::with_capacity(self.load.connections);
        for endpoint in self.endpoints.iter().cycle().take(self.load.connections) {
            connections.push(Connection::open(endpoint).await?);
        }
        Ok(connections)
    }

    /// Creates one caller per client, distributed over `connections`. `new_caller` receives the
    /// connection and the caller's number.
    pub(crate) fn callers<C>(
        &self,
        connections: &[Connection],
        new_caller: impl Fn(&Connection, usize) -> C,
    ) -> Vec<C> {
        (0..self.load.clients)
            .map(|index| new_caller(&connections[index % connections.len()], index))
            .collect()
    }

    /// Starts a run of this session's clients.
    pub(crate) fn begin(&self, label: &'static str, limit: Limit) -> Arc<Run> {
        let stop = self.stop.clone();
        let server_pids = self.server_pids.clone();
        Run::begin(label, limit, self.progress, stop, server_pids)
    }

    /// Runs the callers until the session's limit and returns the measurements.
    pub(crate) async fn drive<C: Caller>(
        &self,
        label: &'static str,
        callers: Vec<C>,
    ) -> Result<Measured, Failure> {
        let run = self.begin(label, self.load.limit.clone());
        let tasks = run.spawn(callers);
        run.finish(tasks, async {}).await
    }

    /// Runs `request` for each number below `total` as fast as possible, and returns the results in
    /// order. Fails if any of them fails.
    pub(crate) async fn prepare<T>(
        &self,
        label: &'static str,
        total: u64,
        connections: &[Connection],
        request: impl AsyncFn(&Connection, u64) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let bar = self.progress.start(label, Some(total), SETUP_TIMEOUT);
        let requests =
            connections.iter().cycle().zip(0..total).map(|(connection, number)| request(connection, number));
        let results = stream::iter(requests).buffered(SETUP_CALLERS).inspect(|_| bar.add(1)).try_collect();

        let problem = tokio::select! {
            result = timeout(SETUP_TIMEOUT, results) => match result {
                Ok(Ok(results)) => return Ok(results),
                Ok(Err(failure)) => failure.to_string(),
                Err(_) => format!("not finished after {SETUP_TIMEOUT:?}"),
            },
            () = self.stop.wait() => "stopped early".to_owned(),
        };
        Err(Failure::setup(format!("{label}: {problem}")))
    }

    /// Returns the random generator for caller number `stream`, which is the same in every run.
    pub(crate) fn rng(&self, stream: usize) -> SmallRng {
        SmallRng::seed_from_u64(stream as u64)
    }

    /// Generates the pool of random values, with a seed that differs from every caller's seed.
    pub(crate) fn values(&self) -> Values {
        Values::new(self.value_size, &mut self.rng(usize::MAX))
    }
}
