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
use crate::run::{Caller, Turn};
use crate::session::Session;

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Txn {
    /// Number of keys that all clients contend for; 0 gives each client its own key
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub(crate) shared: u64,

    /// Field to compare
    #[arg(long, value_enum, default_value_t = By::Mod)]
    pub(crate) compare: By,
}

/// Fields that a transaction can compare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum By {
    /// The modification revision
    #[default]
    Mod,
    /// The version: writes since the key was created
    Version,
}

impl Txn {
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
            let (first, count) = if self.shared == 0 { (index as u64, 1) } else { (0, self.shared) };
            Swapper {
                method: connection.method(TXN),
                keys: session.keys.clone(),
                values: values.clone(),
                random: session.random(index),
                compare: self.compare,
                first,
                known: vec![0; count as usize],
            }
        });
        let measured = session.drive("txn", callers).await?;

        let name = if self.shared == 0 { "txn".to_owned() } else { format!("txn-shared-{}", self.shared) };
        let swapped = measured.counts.count(SWAPPED);
        let total = measured.counts.all().len();
        let mut outcome = Outcome::of_requests(session, name, measured);
        outcome.facts.push(Metric::neither(
            "swapped",
            "% of txns",
            swapped as f64 * 100.0 / total.max(1) as f64,
        ));
        Ok(outcome)
    }
}

const SWAPPED: &str = "swapped";
const REFUSED: &str = "refused";

struct Swapper {
    method: Method,
    keys: Keys,
    values: Values,
    random: SmallRng,
    compare: By,
    first: u64,
    /// The last known modification revision or version of each of this caller's keys. 0 means that
    /// the key does not exist.
    known: Vec<i64>,
}

impl Caller for Swapper {
    async fn step(&mut self, _: Turn) -> Result<&'static str, Failure> {
        let index = if self.known.len() == 1 { 0 } else { self.random.random_range(0..self.known.len()) };
        let key = self.keys.key(self.first + index as u64);
        let value = self.values.random(&mut self.random);
        let response = self.method.call(&swap(self.compare, key, self.known[index], value)).await?;
        let response: TxnResponse = decode(response)?;

        if response.succeeded {
            self.known[index] = match self.compare {
                By::Mod => response.header.map_or(0, |header| header.revision),
                By::Version => self.known[index] + 1,
            };
            return Ok(SWAPPED);
        }
        self.known[index] = current(self.compare, response)?;
        Ok(REFUSED)
    }
}

fn swap(compare: By, key: Bytes, expected: i64, value: Bytes) -> TxnRequest {
    let (target, union) = match compare {
        By::Mod => (CompareTarget::Mod, TargetUnion::ModRevision(expected)),
        By::Version => (CompareTarget::Version, TargetUnion::Version(expected)),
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

/// Returns the revision or version that a failed transaction read.
fn current(compare: By, response: TxnResponse) -> Result<i64, Failure> {
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(response_op::Response::ResponseRange(range)) => {
            Ok(range.kvs.first().map_or(0, |kv| match compare {
                By::Mod => kv.mod_revision,
                By::Version => kv.version,
            }))
        }
        _ => Err(Failure::wrong("the response to a failed transaction has no range result")),
    }
}
