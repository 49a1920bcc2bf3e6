//! Compare-and-swap: a transaction writes a key if its modification revision (or version) is the
//! one that the caller saw last, and otherwise reads it. Each caller has its own key, for which
//! every swap must succeed, or all callers compete for a few shared keys.

use bytes::Bytes;
use clap::{Args, ValueEnum};
use rand::RngExt;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op, response_op,
};

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Method, decode};
use crate::outcome::{Metric, Outcome};
use crate::paths::TXN;
use crate::run::{Caller, Ticket};
use crate::session::Session;

#[derive(Args, Clone, Debug)]
pub(crate) struct Txn {
    /// Number of keys that all clients contend for; 0 gives each client its own key
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub(crate) shared: u64,

    /// Field to compare
    #[arg(long, value_enum, default_value_t = CompareField::Mod)]
    pub(crate) compare: CompareField,
}

/// Fields that a transaction can compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompareField {
    /// The modification revision
    Mod,
    /// The version: writes since the key was created
    Version,
}

impl Txn {
    /// Measures compare-and-swap transactions, and reports the share that succeeded. Fails if there
    /// are too few keys for the clients.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let keys_needed = self.shared.max(1) + session.load.clients as u64;
        let available = session.keys.count;
        if keys_needed > available.saturating_add(1) {
            return Err(Failure::setup(format!(
                "not enough keys ({available}); use --keys {keys_needed} or more"
            )));
        }

        let connections = session.connect().await?;
        let values = session.values();
        let callers = session.callers(&connections, |connection, index| {
            // Each caller uses either one key of its own, or all shared keys.
            let (first, count) = if self.shared == 0 { (index as u64, 1) } else { (0, self.shared) };
            Swapper {
                method: connection.method(TXN),
                keys: session.keys.clone(),
                values: values.clone(),
                rng: session.rng(index),
                compare: self.compare,
                first,
                expected: vec![0; count as usize],
            }
        });
        let measured = session.drive("txn", callers).await?;

        let name = if self.shared == 0 { "txn".to_owned() } else { format!("txn-shared-{}", self.shared) };
        let attempts = measured.counts.all().len().max(1);
        let swapped_percent = measured.counts.count(SWAPPED) as f64 * 100.0 / attempts as f64;
        let mut outcome = Outcome::from_requests(session, name, measured);
        outcome.extra_metrics.push(Metric::neutral("swapped", "% of txns", swapped_percent));
        Ok(outcome)
    }
}

const SWAPPED: &str = "swapped";
const REFUSED: &str = "refused";

struct Swapper {
    method: Method,
    keys: Keys,
    values: Values,
    rng: SmallRng,
    compare: CompareField,
    first: u64,
    /// The last known modification revision or version of each of this caller's keys. 0 means that
    /// the key does not exist.
    expected: Vec<i64>,
}

impl Caller for Swapper {
    /// Attempts one swap, and remembers the key's resulting revision or version for the next one.
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        let index = if self.expected.len() == 1 { 0 } else { self.rng.random_range(0..self.expected.len()) };
        let key = self.keys.key(self.first + index as u64);
        let value = self.values.random(&mut self.rng);
        let response =
            self.method.call(&swap_request(self.compare, key, self.expected[index], value)).await?;
        let response: TxnResponse = decode(response)?;

        if response.succeeded {
            self.expected[index] = match self.compare {
                CompareField::Mod => response.header.map_or(0, |header| header.revision),
                CompareField::Version => self.expected[index] + 1,
            };
            return Ok(SWAPPED);
        }

        self.expected[index] = compared_value(self.compare, response)?;
        Ok(REFUSED)
    }
}

/// Builds a transaction that puts `value` if the field equals `expected`, or else reads the key.
fn swap_request(compare: CompareField, key: Bytes, expected: i64, value: Bytes) -> TxnRequest {
    let (target, union) = match compare {
        CompareField::Mod => (CompareTarget::Mod, TargetUnion::ModRevision(expected)),
        CompareField::Version => (CompareTarget::Version, TargetUnion::Version(expected)),
    };
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(union),
        ..Default::default()
    };

    let put = PutRequest { key: key.clone(), value, ..Default::default() };
    let read = RangeRequest { key, ..Default::default() };
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
        failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(read)) }],
    }
}

/// Returns the revision or version that a failed transaction read; 0 if the key does not exist.
fn compared_value(compare: CompareField, response: TxnResponse) -> Result<i64, Failure> {
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(response_op::Response::ResponseRange(range)) => {
            Ok(range.kvs.first().map_or(0, |kv| match compare {
                CompareField::Mod => kv.mod_revision,
                CompareField::Version => kv.version,
            }))
        }
        _ => Err(Failure::wrong_response("the response to a failed transaction has no range result")),
    }
}
