//! Sends linearizable reads of one key or several consecutive keys. Some of the requests can be puts
//! instead.

use clap::Args;
use prost::Message;
use rand::RngExt;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::{RangeRequest, TxnRequest};

use crate::data::Keys;
use crate::failure::Failure;
use crate::grpc::{Connection, Method, decode};
use crate::history::put;
use crate::outcome::Outcome;
use crate::paths::{RANGE, TXN};
use crate::run::{Caller, Ticket};
use crate::session::Session;
use crate::workload::put::Putter;

/// Maximum number of puts per transaction while the keys are written.
const BATCH_KEYS_MAX: u64 = 100;
/// Maximum size of keys and values per request. It is below etcd's default limit of 1.5 MiB.
const BATCH_BYTES_MAX: u64 = 1 << 20;

#[derive(Args, Clone, Debug)]
pub(crate) struct Range {
    /// Number of consecutive keys per read
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) span: u64,

    /// Percentage of requests that put a random key instead
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=99))]
    pub(crate) puts: u8,
}

impl Range {
    /// Writes every key and then measures the requests.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        fill(session, &connections).await?;

        let values = session.values();
        let callers = session.callers(&connections, |connection, index| Reader {
            putter: Putter::new(session, connection, index, values.clone()),
            method: connection.method(RANGE),
            keys: session.keys.clone(),
            value_size: session.value_size,
            rng: session.rng(index),
            range: self.clone(),
        });

        let measured = session.drive("range", callers).await?;
        Ok(Outcome::from_requests(session, self.name(), measured))
    }

    /// Returns the workload's name in reports, such as `range-100` or `80% range`.
    fn name(&self) -> String {
        match (self.puts, self.span) {
            (0, 1) => "range".to_owned(),
            (0, span) => format!("range-{span}"),
            (puts, _) => format!("{}% range", 100 - puts),
        }
    }
}

/// Writes each key of the session once.
async fn fill(session: &Session, connections: &[Connection]) -> Result<(), Failure> {
    let keys = &session.keys;
    let pair_bytes = (keys.key(0).len() + session.value_size) as u64;
    let batch_keys = (BATCH_BYTES_MAX / pair_bytes).clamp(1, BATCH_KEYS_MAX);
    let values = session.values();

    let write = async |connection: &Connection, batch: u64| {
        let mut rng = session.rng(batch as usize);
        let numbers = batch * batch_keys..keys.count.min((batch + 1) * batch_keys);
        let success = numbers.map(|number| put(keys.key(number), values.random(&mut rng))).collect();
        connection.method(TXN).call(&TxnRequest { success, ..Default::default() }).await.map(drop)
    };
    session.prepare("filling", keys.count.div_ceil(batch_keys), connections, write).await.map(drop)
}

struct Reader {
    putter: Putter,
    method: Method,
    keys: Keys,
    value_size: usize,
    rng: SmallRng,
    range: Range,
}

/// The part of a response that is decoded: the number of keys, without the keys.
#[derive(Clone, PartialEq, Message)]
struct RangeCount {
    #[prost(int64, tag = "4")]
    count: i64,
}

impl Caller for Reader {
    /// Sends a put, or reads a span of keys and checks that the response is complete.
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        // `puts` is the percentage of requests that write instead.
        if self.rng.random_range(0..100) < self.range.puts {
            return self.putter.step(ticket).await;
        }

        let span = self.range.span.min(self.keys.count);
        let mut request = RangeRequest::default();
        if span == 1 {
            request.key = self.keys.random(&mut self.rng);
        } else {
            (request.key, request.range_end) = self.keys.random_span(span, &mut self.rng);
        }

        // To save CPU time, the values are not decoded. The size shows that they are present.
        let response = self.method.call(&request).await?;
        let size = response.len() as u64;
        let count = decode::<RangeCount>(response)?.count;
        if count != span as i64 || size < span * self.value_size as u64 {
            return Err(Failure::wrong_response(format!(
                "expected {span} keys with their values, got {count} keys in {size} bytes"
            )));
        }
        Ok("range")
    }
}
