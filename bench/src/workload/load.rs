//! Fills the key space, with many keys per request. It serves to measure loading, restart time and
//! memory, and to prepare reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Method};
use crate::outcome::Outcome;
use crate::paths::{PUT, TXN};
use crate::run::{Caller, Ticket};
use crate::session::Session;

const BATCH_DEFAULT: u64 = 100;
/// Maximum number of puts per transaction that etcd accepts by default.
const BATCH_MAX: u64 = 128;
/// Maximum size of keys and values per request. It is below etcd's default limit of 1.5 MiB.
const BATCH_BYTES_MAX: u64 = 1 << 20;

#[derive(Args, Clone, Debug)]
pub(crate) struct Load {
    /// Keys per request; batches of several keys are written in a transaction
    #[arg(long, default_value_t = BATCH_DEFAULT, value_parser = clap::value_parser!(u64).range(1..=BATCH_MAX))]
    pub(crate) batch: u64,
}

impl Load {
    /// Writes each key once. `--total` and `--duration` may end it earlier.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let batch = clamp_batch(self.batch, session);
        let requests = session.keys.count.div_ceil(batch);

        // Stop after the last key. There is no warm-up, because every written key is counted.
        let mut limit = session.load.limit.clone();
        limit.total = Some(limit.total.unwrap_or(u64::MAX).min(requests));
        limit.warmup = Duration::ZERO;

        let values = session.values();
        let written = Arc::new(AtomicU64::new(0));
        let callers = session.callers(&connections, |connection, index| {
            Filler::new(session, connection, index, batch, values.clone(), written.clone())
        });

        let run = session.begin("load", limit);
        let tasks = run.spawn(callers);
        let measured = run.finish(tasks, async {}).await?;

        let mut outcome = Outcome::from_requests(session, "load", measured);
        outcome.operations = written.load(Ordering::Relaxed);
        outcome.unit = "keys";
        Ok(outcome)
    }
}

/// Writes each key of the session once.
pub(crate) async fn fill(session: &Session, connections: &[Connection]) -> Result<(), Failure> {
    let batch = clamp_batch(BATCH_DEFAULT, session);
    let values = session.values();
    let write = async |connection: &Connection, number| {
        let mut filler =
            Filler::new(session, connection, number as usize, batch, values.clone(), Arc::default());
        filler.write(number).await
    };
    session.prepare("filling", session.keys.count.div_ceil(batch), connections, write).await.map(drop)
}

/// Limits the number of keys per request to what fits in [`BATCH_BYTES_MAX`]. Returns at least 1.
fn clamp_batch(batch: u64, session: &Session) -> u64 {
    let pair_bytes = (session.keys.key(0).len() + session.value_size) as u64;
    batch.min(BATCH_BYTES_MAX / pair_bytes).max(1)
}

struct Filler {
    put: Method,
    txn: Method,
    keys: Keys,
    values: Values,
    rng: SmallRng,
    batch: u64,
    written: Arc<AtomicU64>,
}

impl Filler {
    fn new(
        session: &Session,
        connection: &Connection,
        index: usize,
        batch: u64,
        values: Values,
        written: Arc<AtomicU64>,
    ) -> Self {
        Self {
            put: connection.method(PUT),
            txn: connection.method(TXN),
            keys: session.keys.clone(),
            values,
            rng: session.rng(index),
            batch,
            written,
        }
    }

    fn put_request(&mut self, number: u64) -> PutRequest {
        PutRequest {
            key: self.keys.key(number),
            value: self.values.random(&mut self.rng),
            ..Default::default()
        }
    }

    /// Writes the batch of consecutive keys with this number.
    async fn write(&mut self, number: u64) -> Result<&'static str, Failure> {
        let first = number * self.batch;
        let end = (first + self.batch).min(self.keys.count);

        let kind = if self.batch == 1 {
            let put = self.put_request(first);
            self.put.call(&put).await?;
            "put"
        } else {
            let op = |put| RequestOp { request: Some(request_op::Request::RequestPut(put)) };
            let success = (first..end).map(|number| op(self.put_request(number))).collect();
            self.txn.call(&TxnRequest { success, ..Default::default() }).await?;
            "txn"
        };

        self.written.fetch_add(end - first, Ordering::Relaxed);
        Ok(kind)
    }
}

impl Caller for Filler {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        self.write(ticket.number).await
    }
}
