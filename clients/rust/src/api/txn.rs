//! Transactions: compares, and the operations to execute if they all hold or if one fails, in one
//! revision.

use tenure_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest};

use super::key;
use super::kv::Kv;
use crate::connection::error::Error;

/// A transaction under construction. [`Txn::commit`] sends it.
///
/// ```no_run
/// use tenure_client::when;
/// # async fn example(kv: tenure_client::Kv) -> Result<(), tenure_client::Error> {
/// let outcome = kv.txn()
///     .when(when::absent("leader"))
///     .then(kv.put("leader", "me"))
///     .otherwise(kv.get("leader"))
///     .commit()
///     .await?;
/// println!("{}", if outcome.succeeded { "elected" } else { "not elected" });
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "a transaction is not sent until `commit` is called"]
pub struct Txn {
    kv: Kv,
    txn: TxnRequest,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// All compares held, so the `then` operations were executed. Otherwise the `otherwise`
    /// operations were.
    pub succeeded: bool,
    pub revision: i64,
    /// One response for each executed operation, in order.
    pub responses: Vec<ResponseOp>,
}

impl Txn {
    pub(crate) fn new(kv: Kv) -> Txn {
        Txn { kv, txn: TxnRequest::default() }
    }

    /// Adds a condition. The transaction succeeds if all conditions hold.
    pub fn when(mut self, compare: Compare) -> Txn {
        self.txn.compare.push(compare);
        self
    }

    /// Adds an operation to execute if all conditions hold.
    pub fn then(mut self, operation: impl Into<RequestOp>) -> Txn {
        self.txn.success.push(operation.into());
        self
    }

    /// Adds an operation to execute if any condition fails.
    pub fn otherwise(mut self, operation: impl Into<RequestOp>) -> Txn {
        self.txn.failure.push(operation.into());
        self
    }

    /// Sends the transaction. It is not retried if its outcome is unknown.
    pub async fn commit(self) -> Result<Outcome, Error> {
        let response = self.kv.send_txn(self.txn).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(Outcome { succeeded: response.succeeded, revision, responses: response.responses })
    }
}

/// Compares for the conditions of a transaction, to be passed to [`Txn::when`].
pub mod when {
    use super::{Compare, CompareTarget, TargetUnion, key};

    pub use tenure_proto::etcdserverpb::compare::CompareResult as Is;

    /// Requires that the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Compare {
        created(key, Is::Equal, 0)
    }

    /// Requires that the key exists.
    pub fn present(key: impl AsRef<[u8]>) -> Compare {
        created(key, Is::Greater, 0)
    }

    /// Compares the key's create revision, which is 0 for a missing key. To check that a grant is
    /// still current, compare the holder's key with the fencing token.
    pub fn created(key: impl AsRef<[u8]>, operator: Is, revision: i64) -> Compare {
        compare(key, operator, CompareTarget::Create, TargetUnion::CreateRevision(revision))
    }

    /// Compares the revision of the key's last write; 0 if it does not exist.
    pub fn changed(key: impl AsRef<[u8]>, operator: Is, revision: i64) -> Compare {
        compare(key, operator, CompareTarget::Mod, TargetUnion::ModRevision(revision))
    }

    /// Compares the number of writes since the key was created, including its creation.
    pub fn version(key: impl AsRef<[u8]>, operator: Is, version: i64) -> Compare {
        compare(key, operator, CompareTarget::Version, TargetUnion::Version(version))
    }

    pub fn value(key: impl AsRef<[u8]>, operator: Is, value: impl AsRef<[u8]>) -> Compare {
        compare(key, operator, CompareTarget::Value, TargetUnion::Value(key::bytes(value)))
    }

    /// Compares the lease that the key is attached to; 0 if there is none.
    pub fn lease(key: impl AsRef<[u8]>, operator: Is, lease: i64) -> Compare {
        compare(key, operator, CompareTarget::Lease, TargetUnion::Lease(lease))
    }

    fn compare(key: impl AsRef<[u8]>, operator: Is, target: CompareTarget, operand: TargetUnion) -> Compare {
        Compare {
            result: operator.into(),
            target: target.into(),
            key: key::bytes(key),
            target_union: Some(operand),
            range_end: bytes::Bytes::new(),
        }
    }
}
