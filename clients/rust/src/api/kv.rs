//! Keys and values. Requests are built with methods and sent when they are awaited. With a guard,
//! every write becomes a transaction that compares the guard's key, so that it works with any etcd
//! server.

use futures::future::BoxFuture;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::request_op::Request as Op;
use tenure_proto::etcdserverpb::response_op::Response as OpResponse;
use tenure_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp,
    TxnRequest, TxnResponse,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::Guard;

use super::key;
use super::txn::Txn;
use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;
use crate::connection::login::Channel;

/// Access to keys and values.
///
/// ```no_run
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let kv = client.kv();
/// kv.put("jobs/1", "waiting").await?;
/// for pair in kv.get("jobs/").prefix().limit(100).await?.pairs {
///     println!("{:?} = {:?}", pair.key, pair.value);
/// }
/// kv.delete("jobs/1").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Kv {
    client: Client,
    guards: Vec<Compare>,
}

impl Kv {
    pub(crate) fn new(client: Client) -> Kv {
        Kv { client, guards: Vec::new() }
    }

    /// Returns a [`Kv`] whose writes fail with [`Error::Stale`] once the grant that provided
    /// `guard` has ended. Reads are not guarded. Guards accumulate: a write succeeds only if all of
    /// them hold.
    pub fn with_guard(&self, guard: &Guard) -> Kv {
        let mut guarded = self.clone();
        guarded.guards.extend(guard.compare.clone());
        guarded
    }

    /// Prepares a read of a key, which is sent when it is awaited.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        let range = RangeRequest { key: key::bytes(key), ..RangeRequest::default() };
        Get { client: self.client.clone(), range }
    }

    /// Prepares a write of a key, which is sent when it is awaited.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put {
        let put = PutRequest { key: key::bytes(key), value: key::bytes(value), ..PutRequest::default() };
        Put { kv: self.clone(), put }
    }

    /// Prepares a deletion of a key, which is sent when it is awaited.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        let delete = DeleteRangeRequest { key: key::bytes(key), ..DeleteRangeRequest::default() };
        Delete { kv: self.clone(), delete }
    }

    pub fn txn(&self) -> Txn {
        Txn::new(self.clone())
    }

    /// Discards the history of all keys before `revision`. Later reads and watches of older
    /// revisions fail.
    pub async fn compact(&self, revision: i64) -> Result<(), Error> {
        let compact = CompactionRequest { revision, physical: false };
        let send = |channel, request| async move { client(channel).compact(request).await };
        match self.client.call(Retry::Idempotent, compact, send).await {
            // A repeated request gets this error if an earlier attempt succeeded.
            Ok(_) | Err(Error::Compacted { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends a transaction. Fails with [`Error::Stale`] if any guard of this handle no longer
    /// holds.
    pub(crate) async fn send_txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        if self.guards.is_empty() {
            let send = |channel, request| async move { client(channel).txn(request).await };
            return self.client.call(Retry::IfNotExecuted, txn, send).await;
        }

        // The transaction is nested in the one that compares the guards. Otherwise a failed guard
        // would look like a failed compare, and the `otherwise` branch, which may write, would run.
        let inner = RequestOp { request: Some(Op::RequestTxn(txn)) };
        let result = self.send_guarded(inner).await?;
        match result.response {
            Some(OpResponse::ResponseTxn(response)) => Ok(response),
            _ => Err(Error::Unknown("unexpected response type for a transaction".into())),
        }
    }

    /// Executes `op` only if all guards hold, and otherwise fails with [`Error::Stale`].
    async fn send_guarded(&self, op: RequestOp) -> Result<ResponseOp, Error> {
        let txn = TxnRequest { compare: self.guards.clone(), success: vec![op], failure: Vec::new() };
        let send = |channel, request| async move { client(channel).txn(request).await };
        let mut response = self.client.call(Retry::IfNotExecuted, txn, send).await?;

        match response.responses.pop() {
            Some(result) if response.succeeded => Ok(result),
            _ => Err(Error::Stale(
                "the guard does not hold because its grant has ended; stop, and acquire a new grant before \
                 writing"
                    .into(),
            )),
        }
    }
}

fn client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    pub pairs: Vec<KeyValue>,
    /// Number of keys in the range, even if a limit left some of them out of `pairs`.
    pub count: i64,
    /// The limit left out some keys.
    pub more: bool,
    /// The store's revision at the time of the read. A watch from `revision + 1` misses no change.
    pub revision: i64,
}

impl Found {
    /// Returns the first pair, which is the requested one if a single key was read. Returns `None`
    /// if nothing was found.
    pub fn first(&self) -> Option<&KeyValue> {
        self.pairs.first()
    }
}

/// A read of one key or a range of keys. It is linearizable unless [`Get::serializable`] is set.
#[derive(Clone)]
#[must_use = "requests are not sent unless awaited"]
pub struct Get {
    client: Client,
    range: RangeRequest,
}

impl Get {
    /// Selects all keys that start with the given key. An empty key selects all keys.
    pub fn prefix(mut self) -> Get {
        (self.range.key, self.range.range_end) = key::range_of_prefix(self.range.key);
        self
    }

    /// Selects all keys from the given one up to `end`, which is excluded.
    pub fn to(mut self, end: impl AsRef<[u8]>) -> Get {
        self.range.range_end = key::bytes(end);
        self
    }

    pub fn limit(mut self, limit: i64) -> Get {
        self.range.limit = limit;
        self
    }

    /// Reads the keys as they were at this revision.
    pub fn revision(mut self, revision: i64) -> Get {
        self.range.revision = revision;
        self
    }

    /// Reads the contacted member's own state. It may be outdated, but the read works without a
    /// quorum.
    pub fn serializable(mut self) -> Get {
        self.range.serializable = true;
        self
    }

    pub fn keys_only(mut self) -> Get {
        self.range.keys_only = true;
        self
    }

    pub fn count_only(mut self) -> Get {
        self.range.count_only = true;
        self
    }

    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Get {
        self.range.sort_target = target.into();
        self.range.sort_order = order.into();
        self
    }
}

impl From<Get> for RequestOp {
    fn from(get: Get) -> RequestOp {
        RequestOp { request: Some(Op::RequestRange(get.range)) }
    }
}

impl IntoFuture for Get {
    type Output = Result<Found, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let send = |channel, request| async move { client(channel).range(request).await };
            let retry = if self.range.revision == 0 { Retry::Stateless } else { Retry::Idempotent };
            let response = self.client.call(retry, self.range, send).await?;

            let revision = response.header.map_or(0, |header| header.revision);
            Ok(Found { pairs: response.kvs, count: response.count, more: response.more, revision })
        })
    }
}

/// A write of one key. Returns the revision of the write.
#[derive(Clone)]
#[must_use = "requests are not sent unless awaited"]
pub struct Put {
    kv: Kv,
    put: PutRequest,
}

impl Put {
    /// Attaches the key to this lease. The key is deleted when the lease ends.
    pub fn lease(mut self, lease: i64) -> Put {
        self.put.lease = lease;
        self
    }

    /// Keeps the key attached to its present lease.
    pub fn keep_lease(mut self) -> Put {
        self.put.ignore_lease = true;
        self
    }
}

impl From<Put> for RequestOp {
    fn from(put: Put) -> RequestOp {
        RequestOp { request: Some(Op::RequestPut(put.put)) }
    }
}

impl IntoFuture for Put {
    type Output = Result<i64, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let header = if self.kv.guards.is_empty() {
                let send = |channel, request| async move { client(channel).put(request).await };
                self.kv.client.call(Retry::IfNotExecuted, self.put, send).await?.header
            } else {
                let kv = self.kv.clone();
                let result = kv.send_guarded(self.into()).await?;
                match result.response {
                    Some(OpResponse::ResponsePut(put)) => put.header,
                    // The guards held, so the put was executed. Only its revision is unknown.
                    _ => None,
                }
            };

            Ok(header.map_or(0, |header| header.revision))
        })
    }
}

/// A deletion of one key or a range of keys. Returns the number of deleted keys.
#[derive(Clone)]
#[must_use = "requests are not sent unless awaited"]
pub struct Delete {
    kv: Kv,
    delete: DeleteRangeRequest,
}

impl Delete {
    /// Selects all keys that start with the given key. An empty key selects all keys.
    pub fn prefix(mut self) -> Delete {
        (self.delete.key, self.delete.range_end) = key::range_of_prefix(self.delete.key);
        self
    }

    /// Selects all keys from the given one up to `end`, which is excluded.
    pub fn to(mut self, end: impl AsRef<[u8]>) -> Delete {
        self.delete.range_end = key::bytes(end);
        self
    }

    /// Sends the deletion. Returns the number of deleted keys and the store's revision after it.
    pub async fn with_revision(self) -> Result<(i64, i64), Error> {
        let response = if self.kv.guards.is_empty() {
            let send = |channel, request| async move { client(channel).delete_range(request).await };
            self.kv.client.call(Retry::IfNotExecuted, self.delete, send).await?
        } else {
            let kv = self.kv.clone();
            let result = kv.send_guarded(self.into()).await?;
            match result.response {
                Some(OpResponse::ResponseDeleteRange(response)) => response,
                _ => return Err(Error::Unknown("unexpected response type for a delete".into())),
            }
        };

        Ok((response.deleted, response.header.map_or(0, |header| header.revision)))
    }
}

impl From<Delete> for RequestOp {
    fn from(delete: Delete) -> RequestOp {
        RequestOp { request: Some(Op::RequestDeleteRange(delete.delete)) }
    }
}

impl IntoFuture for Delete {
    type Output = Result<i64, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.with_revision().await?.0) })
    }
}
