//! Grants in a cluster that does not accept acquisition ids yet. Renewals do not vouch for them, so
//! each has its own stream, and anything unexpected on it counts as a loss.

use tenure_proto::tenure::v1::campaign_event::ended::Reason;
use tenure_proto::tenure::v1::campaign_event::{self, Elected};
use tenure_proto::tenure::v1::{CampaignEvent, CampaignRequest, FollowLockRequest, lock_event};

use super::grant::with_attribution;
use super::held::Held;
use super::session::Session;
use super::state::Loss;
use crate::api::stubs::{elections, locks};
use crate::connection::clock::{Moment, sleep_until};
use crate::connection::error::Error;
use crate::connection::feed::{Feed, HEARTBEAT};

const ENDED_WHILE_DISCONNECTED: &str = "the grant ended while this client was disconnected";

/// Watches a held lock on a dedicated stream. Forwards release requests to the holder, and ends the
/// grant locally when the server ends it or the stream fails permanently.
pub(crate) async fn follow_lock(held: Held) {
    use lock_event::Event;

    let request = FollowLockRequest {
        name: held.name().to_owned(),
        session_id: held.session().id(),
        owner_id: held.identity().owner.clone(),
    };
    let mut feed = Feed::new(held.session().core().client.clone(), request, |channel, request| {
        Box::pin(async move { locks(channel).follow(request).await })
    })
    .with_heartbeat(HEARTBEAT);

    // An upgrade changes the token, so accept any token once an upgrade has been requested.
    let is_ours = |token| token == held.token() || held.grant().read(|status| status.upgrade_sent);

    let reason = loop {
        match feed.next().await.map(|message| message.event) {
            Ok(Some(Event::ReleaseRequested(request))) => {
                held.grant().update(|status| status.release_requested = Some(request));
            }
            Ok(Some(Event::Granted(grant))) if is_ours(grant.token) => {}
            Ok(Some(Event::Progress(_)) | None) => {}
            Ok(Some(Event::Ended(ended))) if ended.how() != lock_event::End::Nothing => {
                let event = format!("the lock was {}", ended.how().as_str_name().to_lowercase());
                break with_attribution(&event, &ended.by, &ended.reason);
            }
            // Any other state means that this grant no longer exists.
            Ok(Some(_)) => break ENDED_WHILE_DISCONNECTED.to_owned(),
            Err(error) => break format!("cannot watch the lock: {error}"),
        }
    };
    held.end(&reason);
}

/// The event stream of a candidacy.
pub(crate) struct Campaign {
    session: Session,
    feed: Feed<CampaignRequest, CampaignEvent>,
}

impl Campaign {
    pub fn new(session: &Session, request: CampaignRequest) -> Campaign {
        let feed = Feed::new(session.core().client.clone(), request, |channel, request| {
            Box::pin(async move { elections(channel).campaign(request).await })
        });
        Campaign { session: session.clone(), feed: feed.with_heartbeat(HEARTBEAT) }
    }

    /// Waits until this candidate is elected. Returns `None` at `deadline`, or if the candidate's
    /// term ended before this client learned of it.
    pub async fn elected(&mut self, deadline: Moment) -> Result<Option<Elected>, Error> {
        use campaign_event::Event;

        // Wait for the first event even past the deadline, so that a vacant election can be won.
        let mut limit = deadline.max(Moment::now().after(self.session.client().options().request_timeout));
        loop {
            let message = tokio::select! {
                message = self.feed.next() => message?,
                () = sleep_until(limit) => return Ok(None),
            };
            limit = deadline;

            match message.event {
                Some(Event::Elected(elected)) => return Ok(Some(elected)),
                Some(Event::Ended(ended)) if ended.reason() == Reason::TermEnded => return Ok(None),
                Some(Event::Ended(ended)) => return Err(Error::Lost(self.record_end(&ended))),
                _ => {}
            }
        }
    }

    /// Watches the current term. Forwards handover requests to the leader, and ends the grant
    /// locally when the server ends the term or the stream fails permanently.
    pub async fn follow(mut self, held: Held) {
        use campaign_event::Event;

        let reason = loop {
            match self.feed.next().await.map(|message| message.event) {
                Ok(Some(Event::HandoverRequested(handover))) => {
                    held.grant().update(|status| status.handover = Some(handover));
                }
                Ok(Some(Event::HandoverEnded(_))) => held.grant().update(|status| status.handover = None),
                // A reopened stream repeats the current term.
                Ok(Some(Event::Elected(elected))) if elected.token == held.token() => {}
                Ok(Some(Event::Progress(_)) | None) => {}
                Ok(Some(Event::Ended(ended))) => break self.record_end(&ended),
                Ok(Some(Event::Elected(_) | Event::Waiting(_))) => break ENDED_WHILE_DISCONNECTED.to_owned(),
                Err(error) => break format!("cannot watch the election term: {error}"),
            }
        };
        held.end(&reason);
    }

    /// Describes why the candidacy ended. If the cause is a lost session, also records that loss.
    fn record_end(&self, ended: &campaign_event::Ended) -> String {
        match ended.reason() {
            Reason::SessionLost => {
                let reason = Loss::Ended.to_string();
                self.session.core().mark_ended(&reason);
                reason
            }
            Reason::Withdrawn => "the candidate was withdrawn".to_owned(),
            Reason::TermEnded | Reason::Unspecified => {
                let event = format!("the term ended: {}", ended.end().as_str_name().to_lowercase());
                with_attribution(&event, "", &ended.note)
            }
        }
    }
}
