//! Compare-and-swap: a transaction writes a key if its modification revision is the one that the
//! caller saw last, and otherwise reads it. Each caller has its own key.

use bytes::Bytes;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op, response_op,
};

use crate::data::Values;
use crate::failure::Failure;
use crate::grpc::{Method, decode};
use crate::outcome::Outcome;
use crate::paths::TXN;
use crate::run::{Caller, Ticket};
use crate::session::Session;

/// Measures compare-and-swap transactions. Fails if there are too few keys for the clients.
pub(crate) async fn run(session: &Session) -> Result<Outcome, Failure> {
    let needed = session.load.clients as u64;
    let available = session.keys.count;
    if needed > available {
        return Err(Failure::setup(format!("not enough keys ({available}); use --keys {needed} or more")));
    }

    let connections = session.connect().await?;
    let values = session.values();
    let callers = session.callers(&connections, |connection, index| Swapper {
        method: connection.method(TXN),
        key: session.keys.key(index as u64),
        values: values.clone(),
        rng: session.rng(index),
        expected: 0,
    });
    let measured = session.drive("txn", callers).await?;
    Ok(Outcome::from_requests(session, "txn", measured))
}

struct Swapper {
    method: Method,
    key: Bytes,
    values: Values,
    rng: SmallRng,
    /// The key's last known modification revision. 0 means that the key does not exist.
    expected: i64,
}

impl Caller for Swapper {
    /// Attempts one swap, and remembers the key's resulting revision for the next one.
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        let request = swap_request(self.key.clone(), self.expected, self.values.random(&mut self.rng));
        let response: TxnResponse = decode(self.method.call(&request).await?)?;

        if response.succeeded {
            self.expected = response.header.map_or(0, |header| header.revision);
            return Ok("swapped");
        }
        self.expected = read_revision(response)?;
        Ok("refused")
    }
}

/// Builds a transaction that puts `value` if the key's revision is `expected`, or else reads the key.
fn swap_request(key: Bytes, expected: i64, value: Bytes) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(expected)),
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

/// Returns the revision that a failed transaction read; 0 if the key does not exist.
fn read_revision(response: TxnResponse) -> Result<i64, Failure> {
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(response_op::Response::ResponseRange(range)) => {
            Ok(range.kvs.first().map_or(0, |kv| kv.mod_revision))
        }
        _ => Err(Failure::wrong_response("the response to a failed transaction has no range result")),
    }
}
