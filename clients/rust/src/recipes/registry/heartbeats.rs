//! The background task of an instance: completes its first registration, and then keeps it alive.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_proto::tenure::v1::heartbeat_result::Outcome as HeartbeatOutcome;
use tenure_proto::tenure::v1::register_response::Outcome as RegisterOutcome;
use tenure_proto::tenure::v1::{Health, RegisterRequest};
use tonic::Code;

use super::{ALREADY_REGISTERED, Desired, Shared, is_registered};
use crate::api::stubs::registry;
use crate::connection::backoff::Backoff;
use crate::connection::client::{Client, Retry};
use crate::connection::clock::{Moment, seconds, sleep_until};
use crate::connection::error::Error;
use crate::connection::pin::Generation;

/// The first registration of an instance.
pub(super) struct Confirmation {
    generation: Generation,
    ttl: Duration,
    sent: Moment,
    pub shutdown_delay_s: i64,
}

pub(super) async fn register_first(
    client: &Client,
    desired: &Desired,
    takeover: bool,
) -> Result<Confirmation, Error> {
    if client.lifecycle().is_shutting_down() {
        return Err(Error::Closed);
    }

    let sent = Moment::now();
    let request = RegisterRequest { takeover, ..desired.register_request() };
    let generation = client.generation();
    let send = |channel, request| async move { registry(channel).register(request).await };
    let response = client.call(Retry::Stateless, request, send).await?;
    client.pool().look_for_split();

    let (service, id) = desired.identity();
    match response.outcome() {
        // At least one second, so that heartbeats cannot spin.
        RegisterOutcome::Registered => Ok(Confirmation {
            generation,
            ttl: seconds(response.ttl_s.max(1)),
            sent,
            shutdown_delay_s: response.shutdown_delay_s,
        }),
        RegisterOutcome::AlreadyRegistered => {
            let text = format!(
                "instance {id} of {service} is already registered by another process; give each \
                 replica its own id, or enable takeover if this is a restart"
            );
            Err(Error::Refused {
                code: Code::FailedPrecondition,
                reason: ALREADY_REGISTERED.to_owned(),
                text,
            })
        }
        RegisterOutcome::Superseded | RegisterOutcome::Deregistered | RegisterOutcome::Unspecified => {
            Err(Error::refused(format!(
                "instance {id} of {service} was registered or deregistered after this process started; \
                 check the system clock"
            )))
        }
    }
}

/// Repeats the first registration until it has succeeded, and then sends heartbeats.
pub(super) async fn keep_registered(
    shared: Arc<Shared>,
    mut first: Result<Confirmation, Error>,
    takeover: bool,
) {
    let mut backoff = Backoff::default();
    let Confirmation { generation, ttl, sent, shutdown_delay_s } = loop {
        match first {
            Ok(confirmation) => break confirmation,
            Err(Error::Closed) => return,
            Err(_) if shared.ends_stranded() => return,
            Err(error) => shared.report(error),
        }
        tokio::time::sleep(backoff.next_delay()).await;
        let desired = shared.desired.lock().clone();
        first = register_first(&shared.client, &desired, takeover).await;
    };

    shared.set_shutdown_delay(shutdown_delay_s);
    shared.may_be_anothers.store(false, Ordering::Relaxed);
    send_heartbeats(shared, generation, ttl, sent).await;
}

/// Sends a heartbeat about every third of the TTL. If the server no longer knows the instance, or
/// the cluster was recovered, registers it again and restores its drain. Returns once the instance
/// has been replaced by another process or deregistered, or the client is stranded. `generation` and `sent` are those of the
/// initial registration.
async fn send_heartbeats(
    shared: Arc<Shared>,
    mut generation: Generation,
    mut ttl: Duration,
    mut sent: Moment,
) {
    let client = &shared.client;
    let mut backoff = Backoff::default();
    let mut must_restore_drain = false;
    let mut round_trip = Duration::ZERO;

    loop {
        if must_restore_drain {
            must_restore_drain = shared.restore_drain().await.is_err();
        }

        // The jitter keeps many instances from sending in step. A health change is sent at once.
        let due = sent.after((ttl / 3).mul_f64(rand::random_range(0.9..1.1)));
        tokio::select! {
            () = sleep_until(due) => {}
            () = shared.changed.notified() => {}
        }

        let mut desired = shared.desired.lock().clone();
        let attempt_start = Moment::now();
        // The timeout adapts to a slow link, but leaves time to try another member.
        let timeout = (2 * round_trip).clamp(ttl / 6, ttl / 2);
        let attempt = client
            .call_once(timeout, |channel| async { registry(channel).beat(desired.heartbeat()).await })
            .await;
        round_trip = Moment::now().since(attempt_start);
        let (route, result) = match attempt {
            Ok((route, response)) => (route, response.results.into_iter().next().unwrap_or_default()),
            Err(_) if shared.ends_stranded() => return,
            Err(fault) => {
                let error = fault.into_error("heartbeat");
                if !error.is_transient() || Moment::now().since(sent) > ttl {
                    shared.report(error);
                }
                // Retry after this pause even if no heartbeat is due: it may carry a new health.
                shared.trigger_heartbeat_after(backoff.next_delay().min(ttl / 6)).await;
                continue;
            }
        };

        // A recovered cluster may have an older description, or an earlier process with this id.
        let is_recovered = route.generation != generation;
        match if is_recovered { HeartbeatOutcome::NotRegistered } else { result.outcome() } {
            HeartbeatOutcome::Alive => {
                backoff = Backoff::default();
                *shared.failure.lock() = None;
                ttl = renewed_ttl(result.ttl_s, ttl);
                sent = attempt_start;
            }
            // The registry has lost the instance, or sent no result. Register in either case.
            HeartbeatOutcome::NotRegistered | HeartbeatOutcome::Unspecified => {
                // A draining instance must not be routable until its drain is restored.
                must_restore_drain = shared.drain.lock().is_some();
                if must_restore_drain {
                    desired.health = Health::Starting;
                }
                let request = RegisterRequest { takeover: is_recovered, ..desired.register_request() };
                match client.within(route.generation).admin().register(request).await {
                    Ok(response) if is_registered(&response, &desired.registration) => {
                        client.pool().look_for_split();
                        shared.set_shutdown_delay(response.shutdown_delay_s);
                        generation = route.generation;
                        ttl = renewed_ttl(response.ttl_s, ttl);
                        sent = attempt_start;
                    }
                    Ok(response) => {
                        let was_removed = response.outcome() == RegisterOutcome::Deregistered;
                        shared.was_removed.store(was_removed, Ordering::Relaxed);
                        return shared.mark_replaced();
                    }
                    // The next heartbeat leads here again.
                    Err(error) => {
                        shared.report(error);
                        shared.trigger_heartbeat_after(backoff.next_delay().min(ttl / 6)).await;
                    }
                }
            }
            HeartbeatOutcome::Superseded => return shared.mark_replaced(),
        }
    }
}

/// Returns the TTL in a response, or `previous` if the response has no TTL because the
/// instance is bound to a session.
fn renewed_ttl(ttl_s: i64, previous: Duration) -> Duration {
    if ttl_s > 0 { seconds(ttl_s) } else { previous }
}
