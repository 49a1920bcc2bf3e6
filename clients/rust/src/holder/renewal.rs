//! The background task of a session: renews it, follows its reports, and ends acquisitions that the
//! server still lists although they are finished.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tenure_proto::tenure::v1::ended::How;
use tenure_proto::tenure::v1::{Beat, BeatRequest, BeatResponse, Ended, FollowSessionRequest};
use tonic::{Request, Response, Status};

use super::grant::with_attribution;
use super::ledger::Renewal;
use super::session::SessionCore;
use super::state::Loss;
use crate::api::lease;
use crate::api::stubs::sessions;
use crate::connection::backoff::Backoff;
use crate::connection::clock::{Moment, seconds, sleep_until, timeout_awake};
use crate::connection::error::Error;
use crate::connection::feed::Feed;
use crate::connection::lifecycle::ConnectionState;
use crate::connection::login::Channel;

/// Delay before the report stream is opened, which spares short-lived sessions its cost.
const FOLLOW_DELAY: Duration = Duration::from_millis(20);
/// Interval of the report stream's heartbeats.
const FOLLOW_HEARTBEAT: Duration = Duration::from_secs(5);
/// Minimum time between two attempts to end leftovers.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Renews the session, applies the server's reports and cleans up finished acquisitions, until the
/// session is lost or closed.
pub(crate) async fn maintain(session: Arc<SessionCore>) {
    let loss = tokio::select! {
        biased;
        loss = session.lost() => loss,
        never = renew(&session) => match never {},
        never = follow_reports(&session) => match never {},
        never = sweep_leftovers(&session) => match never {},
    };

    session.ledger.lock().grants().for_each(|grant| grant.update(|status| status.grace = None));
    if loss != Loss::Closed {
        tracing::warn!(session = format_args!("{:x}", session.id), reason = %loss, "session lost");
        session.client.lifecycle().announce(session.id, ConnectionState::Lost);
    }
}

/// Renews the session about every third of its TTL, until the future is dropped.
async fn renew(session: &SessionCore) -> ! {
    loop {
        let jitter = rand::random_range(0.0..1.0);
        sleep_until(session.deadline().renew_at(jitter)).await;

        // A lost session must expire, so it is not renewed.
        if session.check().is_err() {
            std::future::pending::<!>().await;
        }
        renew_once(session).await;
    }
}

/// Renews the session once, retrying until a member responds. Attempts are hedged: after at most a
/// sixth of the TTL, the next member is tried while earlier attempts stay in flight, so that a slow
/// response still counts. Announces `Suspended` at the first failure, and `Connected` if the
/// session then recovers.
async fn renew_once(session: &SessionCore) {
    let deadline = session.deadline();
    let pool = session.client.pool();
    let mut attempts = FuturesUnordered::new();
    let mut backoff = Backoff::default();
    let mut suspended = false;

    loop {
        let route = pool.route();
        attempts.push(attempt_renewal(session));
        let timeout = deadline.attempt_timeout(Moment::now());
        let error = match timeout_awake(timeout, attempts.next()).await.and_then(|(result, _)| result) {
            Some(Err(error @ Error::Refused { .. })) => {
                // Kept to explain the loss if no later renewal succeeds.
                *session.refusal.lock() = Some(error.to_string());
                error.to_string()
            }
            Some(Err(error)) => error.to_string(),
            Some(Ok(())) => break,
            // No attempt has finished in time. They stay in flight next to the following one.
            None => {
                format!("no response within {timeout:.1?}")
            }
        };

        pool.hedge(route);
        if !suspended {
            suspended = true;
            tracing::warn!(session = format_args!("{:x}", session.id), error, "renewal failed; retrying");
            session.client.lifecycle().announce(session.id, ConnectionState::Suspended);
        }

        // Retry faster as the deadline approaches, in case the cluster recovers just in time.
        let remaining = deadline.stop_at().since(Moment::now());
        tokio::time::sleep(backoff.next_delay().min(remaining / 8)).await;
    }

    *session.refusal.lock() = None;
    if suspended && session.check().is_ok() {
        tracing::info!(session = format_args!("{:x}", session.id), "session renewed again");
        session.client.lifecycle().announce(session.id, ConnectionState::Connected);
    }
}

/// Sends one renewal and applies its response. Also succeeds if the server reports that the session
/// has ended: the loss is then recorded, and there is nothing to retry.
async fn attempt_renewal(session: &SessionCore) -> Result<(), Error> {
    let known_revision = session.ledger.lock().newest_revision;
    let sent = Moment::now();
    let timeout = session.deadline().stop_at().since(sent);
    let call = session.client.call_once(timeout, |channel| send_renewal(session, known_revision, channel));
    let (response, round_trip) = timeout_awake(timeout, call)
        .await
        .ok_or_else(|| Error::Unknown(format!("no response within {timeout:.1?}")))?;
    let (_, mut response) = response.map_err(|fault| fault.into_error("renewal"))?;

    let beat =
        response.beats.pop().ok_or_else(|| Error::refused("the server sent an empty keepalive response"))?;
    if beat.ttl <= 0 {
        // The session no longer exists.
        record_session_end(session, &beat.ended.unwrap_or_default());
        return Ok(());
    }

    // Without a report, the renewal could extend a grant that has been revoked.
    if !session.is_plain_lease && beat.report.is_none() {
        return Err(Error::refused(
            "the keepalive response does not contain the requested acquisition report",
        ));
    }

    let renewal = Renewal { sent, round_trip, known_revision, ttl: seconds(beat.ttl), report: beat.report };
    session.update(|ledger| ledger.renew(renewal, Moment::now()));
    Ok(())
}

/// Sends one `Sessions.Beat` request. For a plain etcd lease, sends a keepalive instead and
/// converts the result to a `BeatResponse`.
async fn send_renewal(
    session: &SessionCore,
    known_revision: i64,
    channel: Channel,
) -> Result<Response<BeatResponse>, Status> {
    if !session.is_plain_lease {
        // A non-zero `known_revision` lets the server respond without waiting for unrelated large
        // writes to be applied.
        let request =
            BeatRequest { sessions: vec![session.id], report: true, known_revision: known_revision.max(1) };
        return sessions(channel).beat(request).await;
    }

    // A TTL of 0 stands for a lease that no longer exists.
    let response = lease::keep_alive(channel, Request::new(session.id)).await?;
    let ttl = response.into_inner().unwrap_or(0);
    Ok(Response::new(BeatResponse { beats: vec![Beat { ttl, ..Beat::default() }], ..Default::default() }))
}

/// Marks the session as lost, with the reason that the server gave for its end.
fn record_session_end(session: &SessionCore, ended: &Ended) {
    let reason = match ended.how() {
        How::Killed => with_attribution("the session was killed", &ended.by, &ended.reason),
        How::Closed | How::Expired | How::Unspecified => Loss::Ended.to_string(),
    };
    session.mark_ended(&reason);
}

/// Streams the session's reports from the server and applies them to the ledger. The stream is
/// opened only once the session starts to acquire a lock or a term.
async fn follow_reports(session: &SessionCore) -> ! {
    session.needs_reports.notified().await;
    tokio::time::sleep(FOLLOW_DELAY).await;

    let request = FollowSessionRequest { session: session.id };
    let mut feed = Feed::new(session.client.clone(), request, |channel, request| {
        Box::pin(async move { sessions(channel).follow(request).await })
    })
    .with_heartbeat(FOLLOW_HEARTBEAT);

    loop {
        match feed.next().await {
            Ok(message) => {
                if let Some(ended) = message.ended {
                    record_session_end(session, &ended);
                } else if let Some(report) = message.report {
                    session.update(|ledger| ledger.apply(report));
                }
            }
            // This is not fatal, because renewal responses carry the reports too.
            Err(error) => {
                tracing::debug!(%error, "cannot watch the session");
                tokio::time::sleep(FOLLOW_HEARTBEAT).await;
            }
        }
    }
}

/// Ends acquisitions that this client has finished but the server still reports. They remain after
/// a rejected release, or reappear when the cluster is restored from a backup.
async fn sweep_leftovers(session: &SessionCore) -> ! {
    let mut swept_revision = 0;
    loop {
        // Each report is swept once, or again if ending its acquisitions failed.
        let leftovers = session.wait_for(|ledger| {
            let revision = ledger.report_revision();
            (revision > swept_revision).then(|| (revision, ledger.leftovers().collect::<Vec<_>>()))
        });
        let (revision, ids) = leftovers.await;

        match session.end_acquisitions(ids).await {
            Ok(()) => swept_revision = revision,
            Err(error) => tracing::debug!(%error, "cannot clean up finished acquisitions on the server"),
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
