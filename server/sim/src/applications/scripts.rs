//! Takes a lock as a script does: without a library, an acquisition id or reports. It works for as long
//! as its renewals succeed.

use std::time::Duration;

use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_proto::etcdserverpb::LeaseKeepAliveRequest;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, BeatRequest, CloseSessionRequest, LockGrant, LockSpec, OpenSessionRequest,
    ReleaseLockRequest,
};
use tokio::time::{Instant, timeout};

use super::context::Context;
use super::operator;
use super::record::{Holding, Mode};
use crate::journal::Moment;

const LOCK: &str = "script";
const TTL_S: i64 = 2;
/// The part of the TTL that is certain despite clock drift.
const CERTAIN: Duration = Duration::from_millis(1_900);
const CALL_TIMEOUT: Duration = Duration::from_millis(800);

/// Runs one script after another until the faults end.
pub async fn run(context: Context) {
    while !context.is_calm() {
        context.pause(1_000).await;
        let Ok(Some(session)) = timeout(CALL_TIMEOUT, open(&context)).await else { continue };

        let token = hold(&context, session).await;
        // If this fails, the session expires.
        let _ = timeout(CALL_TIMEOUT, finish(&context, session, token)).await;
    }
}

async fn open(context: &Context) -> Option<i64> {
    let labels = [("pid".to_owned(), context.pid.to_string())].into();
    let request = OpenSessionRequest { ttl: TTL_S, labels, ..OpenSessionRequest::default() };
    let response = SessionsClient::new(context.channel().await?).open(request).await.ok()?;
    Some(response.into_inner().session?.id)
}

/// Waits for the lock, which it sometimes breaks, and works between the renewals. Returns the token, if there was one.
async fn hold(context: &Context, session: i64) -> Option<i64> {
    let requested = context.journal.moment();
    let mut grant = None;
    let mut holding = None;

    while !context.is_calm() && !context.one_in(20) {
        if grant.is_none() {
            grant = timeout(CALL_TIMEOUT, acquire(context, session)).await.ok().flatten();
        }
        if grant.is_none() && context.one_in(3) {
            let _ = timeout(CALL_TIMEOUT, operator::break_holder(context, LOCK, false)).await;
        }

        let sent = Instant::now();
        match timeout(CALL_TIMEOUT, renew(context, session)).await {
            Ok(Some(true)) => {}
            Ok(Some(false)) => break,
            Ok(None) | Err(_) => {
                context.pause(50).await;
                continue;
            }
        }

        let Some(grant) = &grant else { continue };
        let next_renewal = sent + context.up_to(1_500).min(CERTAIN);
        while Instant::now() < next_renewal {
            let index = *holding.get_or_insert_with(|| record_start(context, session, grant, requested));
            context.record().holdings[index].last_action = context.journal.moment();
            context.pause(20).await;
        }
    }
    grant.map(|grant| grant.token)
}

async fn acquire(context: &Context, session: i64) -> Option<LockGrant> {
    let request = AcquireLockRequest {
        locks: vec![LockSpec { name: LOCK.into(), ..LockSpec::default() }],
        session_id: session,
        owner_id: "script".into(),
        wait_ms: Some(400),
        keep_place: true,
        ..AcquireLockRequest::default()
    };
    LocksClient::new(context.channel().await?).acquire(request).await.ok()?.into_inner().grants.pop()
}

/// Renews through either API, and returns whether the session lives.
async fn renew(context: &Context, session: i64) -> Option<bool> {
    let channel = context.channel().await?;
    if context.one_in(2) {
        let request = BeatRequest { sessions: vec![session], ..BeatRequest::default() };
        let response = SessionsClient::new(channel).beat(request).await.ok()?;
        return Some(response.into_inner().beats.pop()?.ttl > 0);
    }

    let requests = futures::stream::iter([LeaseKeepAliveRequest { id: session }]);
    let responses = LeaseClient::new(channel).lease_keep_alive(requests).await.ok()?;
    Some(responses.into_inner().message().await.ok()??.ttl > 0)
}

/// Releases the lock or closes the session.
async fn finish(context: &Context, session: i64, token: Option<i64>) -> Option<()> {
    let channel = context.channel().await?;
    match token.filter(|_| context.one_in(2)) {
        Some(token) => {
            let request = ReleaseLockRequest { name: LOCK.into(), token, ..ReleaseLockRequest::default() };
            LocksClient::new(channel).release(request).await.ok().map(drop)
        }
        None => SessionsClient::new(channel).close(CloseSessionRequest { session }).await.ok().map(drop),
    }
}

/// Adds a holding to the record, and returns its index.
fn record_start(context: &Context, session: i64, grant: &LockGrant, requested: Moment) -> usize {
    let compare = grant.guard.as_ref().and_then(|guard| guard.compare.as_ref());
    let now = context.journal.moment();
    let holding = Holding {
        pid: context.pid,
        name: LOCK.to_owned(),
        mode: Mode::Exclusive,
        session,
        holder_key: compare.map(|compare| compare.key.clone()).unwrap_or_default(),
        token: grant.token,
        requested,
        first_action: now,
        last_action: now,
    };
    context.record_holding(holding)
}
