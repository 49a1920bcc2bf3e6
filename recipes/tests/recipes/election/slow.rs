//! A store on which clients take turns at each call, so that a test can decide which one continues
//! and which one is delayed.

use std::future::poll_fn;
use std::task::Poll;

use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_recipes::{Failure, Primitives, TimeLeft};

use crate::support::Store;

/// A store that yields to other tasks before each call.
#[derive(Clone)]
pub struct YieldingStore(pub Store);

async fn yield_now() {
    let mut waited = false;
    poll_fn(move |context| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Primitives for YieldingStore {
    type Changes = <Store as Primitives>::Changes;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        yield_now().await;
        self.0.txn(txn).await
    }

    async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        yield_now().await;
        self.0.range(range).await
    }

    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Self::Changes, Failure> {
        yield_now().await;
        self.0.watch(key, range_end, from).await
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        yield_now().await;
        self.0.grant(lease, ttl_s).await
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        yield_now().await;
        self.0.keep_alive(lease).await
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        yield_now().await;
        self.0.revoke(lease).await
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        yield_now().await;
        self.0.time_to_live(lease).await
    }
}
