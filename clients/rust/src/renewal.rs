//! The background task of a session: renews it, follows its reports, and ends acquisitions that the
//! server still lists although they are finished.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tenure_proto::tenure::v1::ended::How;
use tenure_proto::tenure::v1::{Beat, BeatRequest, BeatResponse, Ended, FollowSessionRequest};
use tonic::{Request, Response, Status};

use crate::backoff::Backoff;
use crate::clock::{Moment, seconds, sleep_until};
use crate::error::Error;
use crate::feed::Feed;
use crate::grant::attribute;
use crate::lease;
use crate::ledger::Renewal;
use crate::lifecycle::ConnectionState;
use crate::login::Channel;
use crate::session::{Life, Loss, sessions};

/// Delay before the report stream is opened, which spares short-lived sessions its cost.
const FOLLOW_DELAY: Duration = Duration::from_millis(20);
/// Interval of the report stream's heartbeats.
const FOLLOW_HEARTBEAT: Duration = Duration::from_secs(5);
/// Minimum time between two attempts to end leftovers.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains the session until it is lost.
pub(crate) async fn maintain(life: Arc<Life>) {
    let loss = tokio::select! {
        biased;
        loss = life.lost() => loss,
        never = renew(&life) => match never {},
        never = follow(&life) => match never {},
        never = sweep(&life) => match never {},
    };

    if loss != Loss::Closed {
        tracing::warn!(session = format_args!("{:x}", life.id), reason = %loss, "session lost");
        life.client.lifecycle().announce(life.id, ConnectionState::Lost);
    }
}

async fn renew(life: &Life) -> Infallible {
    loop {
        sleep_until(life.deadline().beat_at(rand::random_range(0.0..1.0))).await;

        // A lost session must expire, so it is not renewed.
        if life.check().is_err() {
            return std::future::pending().await;
        }
        renew_once(life).await;
    }
}

/// Sends renewals until one gets a response. After a sixth of the TTL, the next member is tried
/// too. Earlier attempts continue, so that a slow link does not cost the session.
async fn renew_once(life: &Life) {
    let deadline = life.deadline();
    let pool = life.client.pool();
    let mut attempts = FuturesUnordered::new();
    let mut backoff = Backoff::default();
    let mut suspended = false;

    loop {
        let turn = pool.turn();
        attempts.push(attempt(life));
        let error = match tokio::time::timeout(deadline.attempt(), attempts.next()).await {
            Ok(Some(Err(error @ Error::Refused { .. }))) => {
                life.refusal.lock().insert(error.to_string()).clone()
            }
            Ok(Some(Err(error))) => error.to_string(),
            Ok(_) => break,
            Err(_) => {
                pool.reconnect(turn);
                format!("no response within {:.1?}", deadline.attempt())
            }
        };

        pool.abandon(turn);
        if !std::mem::replace(&mut suspended, true) {
            tracing::warn!(session = format_args!("{:x}", life.id), error, "renewal failed; retrying");
            life.client.lifecycle().announce(life.id, ConnectionState::Suspended);
        }

        // Pauses shrink towards the deadline, so that the end of an outage is not missed.
        let left = deadline.stop_at().since(Moment::now());
        tokio::time::sleep(backoff.pause().min(left / 8)).await;
    }

    *life.refusal.lock() = None;
    if suspended && life.check().is_ok() {
        tracing::info!(session = format_args!("{:x}", life.id), "session renewed again");
        life.client.lifecycle().announce(life.id, ConnectionState::Connected);
    }
}

/// Sends one renewal and applies its response.
async fn attempt(life: &Life) -> Result<(), Error> {
    let known_revision = life.ledger.lock().newest_revision;
    let sent = Moment::now();
    let bound = life.deadline().stop_at().since(sent);
    let response = life.client.once(bound, |channel| beat(life, known_revision, channel)).await;
    let (_, mut response) = response.map_err(|fault| fault.into_error("renewal"))?;

    let beat = response.beats.pop().ok_or_else(|| Error::refused("the renewal's response is empty"))?;
    if beat.ttl <= 0 {
        end(life, &beat.ended.unwrap_or_default());
        return Ok(());
    }

    life.update(|ledger| {
        ledger.tracks |= response.tracks_acquisitions;
        if ledger.tracks && beat.report.is_none() {
            return Err(Error::refused("the renewal's response has no report"));
        }

        let report = beat.report.filter(|_| ledger.tracks);
        ledger.renew(Renewal { sent, known_revision, ttl: seconds(beat.ttl), report }, Moment::now());
        Ok(())
    })
}

async fn beat(life: &Life, known_revision: i64, channel: Channel) -> Result<Response<BeatResponse>, Status> {
    if !life.is_plain_lease {
        let request =
            BeatRequest { sessions: vec![life.id], report: true, known_revision: known_revision.max(1) };
        return sessions(channel).beat(request).await;
    }

    let ttl = lease::keep_alive(channel, Request::new(life.id)).await?.into_inner().unwrap_or(0);
    Ok(Response::new(BeatResponse { beats: vec![Beat { ttl, ..Beat::default() }], ..Default::default() }))
}

fn end(life: &Life, ended: &Ended) {
    let reason = match ended.how() {
        How::Killed => attribute("the session was killed", &ended.by, &ended.reason),
        How::Closed | How::Expired | How::Unspecified => Loss::Ended.to_string(),
    };
    life.ended(&reason);
}

/// Applies the reports that the server streams, from the first tracked acquisition on.
async fn follow(life: &Life) -> Infallible {
    life.needs_reports.notified().await;
    tokio::time::sleep(FOLLOW_DELAY).await;

    let request = FollowSessionRequest { session: life.id };
    let mut feed = Feed::new(life.client.clone(), request, |channel, request| {
        Box::pin(async move { sessions(channel).follow(request).await })
    })
    .with_heartbeat(FOLLOW_HEARTBEAT);

    loop {
        match feed.next().await {
            Ok(message) => {
                if let Some(ended) = message.ended {
                    end(life, &ended);
                } else if let Some(report) = message.report {
                    life.update(|ledger| ledger.apply(report));
                }
            }
            // Renewals carry the same news, only later.
            Err(error) => {
                tracing::debug!(%error, "cannot follow the session");
                tokio::time::sleep(FOLLOW_HEARTBEAT).await;
            }
        }
    }
}

/// Ends acquisitions whose release was refused, or that a restore has brought back.
async fn sweep(life: &Life) -> Infallible {
    let mut swept_revision = 0;
    loop {
        let leftovers = life.wait_for(|ledger| {
            let revision = ledger.report_revision();
            (revision > swept_revision).then(|| (revision, ledger.leftovers().collect::<Vec<_>>()))
        });
        let (revision, ids) = leftovers.await;

        match life.end_acquisitions(ids).await {
            Ok(()) => swept_revision = revision,
            Err(error) => tracing::debug!(%error, "cannot end finished acquisitions"),
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
