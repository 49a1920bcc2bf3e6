//! Gives recipes access to a remote cluster. Recipes find out by themselves whether a write with a
//! lost response was executed, so no such write is sent twice here.

use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_recipes::{Cause, Change, Changes, Failure, Outage, Primitives, TimeLeft};

use super::kv;
use super::watch::{Watch, WatchBuilder};
use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;

/// A cluster with the operations that recipes need.
#[derive(Clone)]
pub struct Remote {
    client: Client,
}

impl Remote {
    pub fn new(client: Client) -> Remote {
        Remote { client }
    }

    /// Builds the failure for a read at a compacted `revision`. A range error does not include the
    /// compaction revision, so this opens a watch to find it.
    async fn compaction_failure(&self, key: Vec<u8>, revision: i64) -> Failure {
        let first_change = async { Changes::next(&mut self.watch(key, Vec::new(), revision).await?).await };
        match tokio::time::timeout(self.client.options().attempt_timeout, first_change).await {
            Ok(Err(failure @ Failure::Compacted { .. })) => failure,
            // This member may not have applied the compaction yet, so fall back to a lower bound.
            Ok(_) | Err(_) => Failure::Compacted { at: revision + 1 },
        }
    }
}

impl Primitives for Remote {
    type Changes = Watch;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        Ok(self.client.kv().send_txn(txn).await?)
    }

    async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        let send = |channel, request| async move { kv::client(channel).range(request).await };
        let key = range.key.clone();
        let revision = range.revision;

        match self.client.call(Retry::Idempotent, range, send).await {
            Err(Error::Compacted { .. }) => Err(self.compaction_failure(key.to_vec(), revision).await),
            response => response.map_err(read_failure),
        }
    }

    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Watch, Failure> {
        if from == 0 {
            return Err(Failure::Invalid("a watch requires a start revision".into()));
        }
        Ok(WatchBuilder::new(self.client.clone(), key).to(range_end).from(from).await?)
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        Ok(self.client.leases().grant_with_retry(Retry::IfNotExecuted, lease, ttl_s).await?)
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        self.client.leases().keep_alive(lease).await.map_err(read_failure)
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        Ok(self.client.leases().revoke_with_retry(Retry::IfNotExecuted, lease).await?)
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        let ttl = self.client.leases().time_to_live(lease).await.map_err(read_failure)?;
        Ok(ttl.map(|ttl| TimeLeft { remaining_s: ttl.remaining_s, granted_s: ttl.granted_s }))
    }
}

impl Changes for Watch {
    async fn next(&mut self) -> Result<Change, Failure> {
        Ok(Watch::next(self).await?)
    }
}

/// Converts the error of a read. A read changes nothing, so its outcome is never unknown.
fn read_failure(error: Error) -> Failure {
    match error {
        Error::Unknown(text) => Failure::Unavailable(Outage::new(Cause::NoQuorum, text)),
        error => error.into(),
    }
}
