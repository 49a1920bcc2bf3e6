//! The stream of `Jobs.Serve`, which offers a runner the work that is due in its turns. Between slots it
//! has one watch and one timer, and reads nothing.

use std::time::Duration;

use futures::{Stream, stream};
use tenure_proto::tenure::v1::{JobOffer, ServeJobRequest, ServeJobResponse};
use tenure_recipes::job::runners::{self, Declaration, Outlook, Turn};
use tenure_recipes::{Changes, Error, Failure, Primitives, level};
use tokio::time::sleep;
use tonic::Status;

use super::presence::{Presence, Presences};
use crate::api::header::Headers;
use crate::api::reason;
use crate::node::LocalStore;

/// Longer than on other streams, because a process may serve a thousand jobs.
const HEARTBEAT: Duration = Duration::from_secs(30);
const LEVEL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unused offers that end a stream. A live runner opens another, and a dead one, whose
/// connection may seem open for many minutes, no longer delays slots.
const UNUSED_OFFERS_MAX: u32 = 2;

type Watch = <LocalStore as Primitives>::Changes;

pub struct Offers {
    headers: Headers,
    store: LocalStore,
    presences: Presences,
    declaration: Declaration,
    lag_ms: i64,
    /// `None` until the cluster has the feature level.
    presence: Option<Presence>,
    has_announced_wait: bool,
    /// The time up to which nothing is due unless the watch reports a change.
    until_unix_ms: i64,
    watch: Option<Watch>,
    offered: Option<Turn>,
    unused_offers: u32,
}

impl Offers {
    /// Validates a request. The runner joins when the stream is first polled.
    pub fn new(
        headers: Headers,
        store: LocalStore,
        presences: Presences,
        request: ServeJobRequest,
    ) -> Result<Offers, Status> {
        let lag_ms = runners::lag_ms(store.unix_ms(), request.unix_ms).map_err(reason::from_refusal)?;
        let declaration = Declaration::of(request).map_err(reason::from_refusal)?;
        Ok(Offers {
            headers,
            store,
            presences,
            declaration,
            lag_ms,
            presence: None,
            has_announced_wait: false,
            until_unix_ms: 0,
            watch: None,
            offered: None,
            unused_offers: 0,
        })
    }

    pub fn into_stream(self) -> impl Stream<Item = Result<ServeJobResponse, Status>> + Send {
        stream::try_unfold(Some(Box::new(self)), |offers| async move {
            let Some(mut offers) = offers else { return Ok(None) };
            let last = ServeJobResponse { last: true, ..ServeJobResponse::default() };
            let mut response = offers.next().await.map_err(reason::from_error)?.unwrap_or(last);
            response.header = Some(offers.headers.at(offers.store.revision()));
            response.declared_in = if offers.presence.is_some() { offers.store.cluster_id() } else { 0 };

            let offers = (!response.last).then_some(offers);
            Ok(Some((response, offers)))
        })
    }

    /// Waits for the next response. Returns `None` if the runner should open another stream.
    async fn next(&mut self) -> Result<Option<ServeJobResponse>, Error> {
        // The large futures are boxed, so that a waiting stream stays small.
        if self.presence.is_none() {
            return Box::pin(self.join()).await.map(Some);
        }

        let heartbeat = self.store.now() + HEARTBEAT;
        loop {
            // The wall clock may jump, so it is read again at least with each heartbeat.
            let unix_ms = self.store.unix_ms() - self.lag_ms;
            if unix_ms >= self.until_unix_ms {
                let Some(turn) = Box::pin(self.look(unix_ms)).await? else { return Ok(None) };
                if self.should_offer(turn) {
                    let offer = Some(JobOffer { unix_ms: unix_ms + self.lag_ms });
                    return Ok(Some(ServeJobResponse { offer, ..ServeJobResponse::default() }));
                }
            }

            // A runner whose clock is behind opens another stream, because that clock may be right by now.
            let silence = heartbeat.saturating_sub(self.store.now());
            if self.unused_offers >= UNUSED_OFFERS_MAX || (silence.is_zero() && self.lag_ms > 0) {
                return Ok(None);
            } else if silence.is_zero() {
                return Ok(Some(ServeJobResponse::default()));
            }

            let (Some(presence), Some(watch)) = (&self.presence, &mut self.watch) else {
                return Ok(None);
            };
            let due_in_ms = self.until_unix_ms.saturating_sub(self.store.unix_ms() - self.lag_ms).max(1);
            tokio::select! {
                biased;
                () = presence.lost() => return Ok(None),
                change = watch.next() => match change {
                    Ok(_) | Err(Failure::Compacted { .. }) => self.until_unix_ms = 0,
                    Err(failure) => return Err(failure.into()),
                },
                () = sleep(silence.min(Duration::from_millis(due_in_ms.unsigned_abs()))) => {}
            }
        }
    }

    /// Makes the caller a runner and returns its first response, or else a response of the wait for the
    /// feature level.
    async fn join(&mut self) -> Result<ServeJobResponse, Error> {
        let heartbeat = self.store.now() + HEARTBEAT;
        while self.store.feature_level() < level::SCHEDULES {
            if !std::mem::replace(&mut self.has_announced_wait, true) {
                let warning = format!(
                    "waiting for feature level {}, which schedules need; upgrade all members, and remove \
                     --max-feature-level",
                    level::SCHEDULES
                );
                return Ok(ServeJobResponse { warning, ..ServeJobResponse::default() });
            }
            if self.store.now() >= heartbeat {
                return Ok(ServeJobResponse::default());
            }
            sleep(LEVEL_POLL_INTERVAL).await;
        }

        let seat = self.declaration.seat(self.store.next_lease_id());
        let presence = self.presences.guard(&self.store, seat).await?;
        self.declaration.join(&self.store, &presence.seat, presence.lease(), self.store.unix_ms()).await?;
        self.presence = Some(presence);

        let mut response = ServeJobResponse::default();
        if self.lag_ms > 0 {
            response.warning = format!(
                "this clock is over five minutes behind the server's, so slots are offered {} s late; check the \
                 time synchronisation of both",
                self.lag_ms / 1_000
            );
        }
        Ok(response)
    }

    /// Examines the job, and watches what can change the result. Returns the current turn if there is
    /// one, and `None` if the runner has lost its seat.
    async fn look(&mut self, unix_ms: i64) -> Result<Option<Option<Turn>>, Error> {
        let Some(presence) = &self.presence else { return Ok(None) };
        let Some(outlook) = presence.seat.look(&self.store, unix_ms).await? else { return Ok(None) };
        let Outlook { turn, until_unix_ms, watched: (key, range_end), revision } = outlook;

        // A new watch starts after the outlook. The old one may be far behind in a burst, and would catch up.
        self.watch = None;
        self.watch = Some(self.store.watch(key, range_end, revision + 1).await?);
        self.until_unix_ms = until_unix_ms;
        Ok(Some(turn))
    }

    /// Returns whether `turn` is the runner's and has had no offer. Counts an offer that was not used.
    fn should_offer(&mut self, turn: Option<Turn>) -> bool {
        if turn == self.offered {
            return false;
        }
        if self.offered.zip(turn).is_some_and(|(offered, turn)| offered.work == turn.work) {
            self.unused_offers += 1;
        }
        self.offered = turn.filter(|turn| turn.is_own);
        self.offered.is_some() && self.unused_offers < UNUSED_OFFERS_MAX
    }
}
