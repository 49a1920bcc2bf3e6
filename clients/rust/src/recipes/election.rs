//! Elections: becomes a candidate, leads for one term, hands over on request, and observes who
//! leads. The server decides on the leader. A leader resigns only after its code has ended.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tenure_proto::tenure::v1::acquisition::State as ReportedState;
use tenure_proto::tenure::v1::campaign_event::Elected;
use tenure_proto::tenure::v1::stand_response::Outcome as StandOutcome;
use tenure_proto::tenure::v1::{
    CampaignRequest, ElectionHistoryRequest, ElectionLeaderRequest, ElectionLeaderResponse, ElectionTerm,
};

use super::deadlock::EnclosingHolders;
use super::observer::Observer;
use super::questions::Questions;
use super::rank::{FinalRank, LiveRank};
use super::term::{Leadership, Term};
use crate::api::stubs::elections;
use crate::connection::backoff::Backoff;
use crate::connection::client::{Client, Retry};
use crate::connection::clock::{Moment, sleep_until};
use crate::connection::error::Error;
use crate::connection::split::report;
use crate::holder::acquisition::{ACQUISITION_ENDED, Acquisition, Identity, Kind};
use crate::holder::session::{Session, with_process_labels};
use crate::holder::waiter::{ReplaceableSession, SessionSource, Wait};

/// Maximum number of terms per request.
const HISTORY_MAX: i64 = 1_000;
/// Length below which terms make the pause before the next one grow, because each one costs writes.
const BRIEF_TERM: Duration = Duration::from_secs(1);
/// Bounds of the pause after a refusal or a failed term.
const SETBACK_PAUSE_MIN: Duration = Duration::from_secs(1);
const SETBACK_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Time that the first reading of a rank gets even if the wait is shorter.
const FIRST_READING_MIN: Duration = Duration::from_secs(1);

/// A named election.
///
/// ```no_run
/// # async fn serve() {}
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let candidate = client.election("db/main").candidate("n1").value("10.0.0.1:5432");
/// candidate
///     .run_until(std::future::pending(), |term| async move {
///         println!("leading, epoch {}, token {}", term.epoch(), term.token());
///         tokio::select! {
///             () = serve() => term.fail("the server has stopped"),
///             error = term.lost() => println!("stopping: {error}"),
///             handover = term.handover() => println!("{} is to take over", handover.to_candidate_id),
///         }
///     })
///     .await
/// # }
/// ```
#[derive(Clone)]
pub struct Election {
    client: Client,
    name: String,
}

impl Election {
    pub(crate) fn new(client: Client, name: impl Into<String>) -> Election {
        Election { client, name: name.into() }
    }

    /// Returns a builder for a candidate. The campaign starts when [`Candidate::run`] is called.
    /// `id` must be unique within the election.
    pub fn candidate(&self, id: impl Into<String>) -> Candidate {
        let request = CampaignRequest {
            name: self.name.clone(),
            candidate_id: id.into(),
            answers_questions: true,
            ..CampaignRequest::default()
        };
        Candidate {
            client: self.client.clone(),
            request,
            live_rank: None,
            final_rank: None,
            ttl: Duration::from_secs(15),
            session: SessionSource::Own,
            outer_sessions: Vec::new(),
        }
    }

    /// Returns the leader and the candidates. If there is no leader, the response says why.
    pub async fn leader(&self) -> Result<ElectionLeaderResponse, Error> {
        let request = ElectionLeaderRequest { name: self.name.clone(), detail: true };
        let send = |channel, request| async move { elections(channel).leader(request).await };
        self.client.call(Retry::Stateless, request, send).await
    }

    /// Observes the election, starting with the current term or vacancy. Each term and each vacancy
    /// is reported once and in order.
    pub fn observe(&self) -> Observer {
        self.observe_from(0)
    }

    /// Observes the election starting at `epoch`, which may be in the past. Epochs that the server
    /// no longer stores are reported as a gap.
    pub fn observe_from(&self, epoch: i64) -> Observer {
        Observer::new(self.client.clone(), &self.name, epoch)
    }

    /// Returns the latest terms on record, newest first. `limit` is at most 1,000.
    pub async fn history(&self, limit: i64) -> Result<Vec<ElectionTerm>, Error> {
        let limit = limit.clamp(1, HISTORY_MAX);
        let request = ElectionHistoryRequest { name: self.name.clone(), before_epoch: 0, limit };
        let send = |channel, request| async move { elections(channel).history(request).await };
        Ok(self.client.call(Retry::Stateless, request, send).await?.terms)
    }
}

/// A candidate of an election. It campaigns while [`Candidate::run`] runs.
#[derive(Clone)]
#[must_use = "a candidate does not campaign until it is run"]
pub struct Candidate {
    client: Client,
    request: CampaignRequest,
    live_rank: Option<Arc<LiveRank>>,
    final_rank: Option<FinalRank>,
    ttl: Duration,
    session: SessionSource,
    outer_sessions: Vec<i64>,
}

impl Candidate {
    /// Sets the priority. The candidate with the greatest priority is elected.
    pub fn priority(mut self, priority: i32) -> Candidate {
        self.request.priority = priority;
        self
    }

    /// Sets the rank, which decides among equal priorities; the greatest wins. Meant for a measured
    /// quantity, such as a replica's replication position.
    pub fn rank(mut self, rank: i64) -> Candidate {
        self.request.rank = rank;
        self.live_rank = None;
        self
    }

    /// Takes the rank from `function` while the candidate waits: every third of the TTL, and twice
    /// per second during a vacancy. The candidate is ineligible while the function returns `None`,
    /// fails, or takes longer than a third of the TTL. With a settling period in the election's
    /// policy, the ranks after the previous leader has stopped decide. The error
    /// [`Decline`](crate::Decline) tells operators why the candidate is ineligible.
    ///
    /// ```no_run
    /// # async fn replayed_position() -> std::io::Result<i64> { Ok(0) }
    /// # fn example(client: tenure_client::Client) {
    /// let candidate = client.election("db/main").candidate("n1");
    /// let candidate = candidate.rank_with(|| async { replayed_position().await.map(Some) });
    /// # }
    /// ```
    pub fn rank_with<A, E>(mut self, function: impl Fn() -> A + Send + Sync + 'static) -> Candidate
    where
        A: Future<Output = Result<Option<i64>, E>> + Send + 'static,
        E: Display + 'static,
    {
        self.live_rank = Some(LiveRank::new(function));
        self
    }

    /// Sets the function that gives the final rank in an election with a quorum. It receives the epoch
    /// that has ended, must stop following all terms up to that one for good, and has 60 s. It is called
    /// again if the function of [`Candidate::rank_with`], which is required, then gives another rank.
    /// The candidate is ineligible while the election has no quorum.
    pub fn final_rank_with<A, E>(mut self, function: impl Fn(i64) -> A + Send + Sync + 'static) -> Candidate
    where
        A: Future<Output = Result<Option<i64>, E>> + Send + 'static,
        E: Display + 'static,
    {
        self.final_rank = Some(FinalRank::new(function));
        self.request.needs_quorum = true;
        self
    }

    /// For `tenure elect`, whose one command gives both kinds of rank.
    #[doc(hidden)]
    pub fn also_without_quorum(mut self) -> Candidate {
        self.request.needs_quorum = false;
        self
    }

    /// Declares that the leader calls [`Term::proclaim`] once its work has started. A term in which it
    /// does not is reported as a problem.
    pub fn proclaims_when_ready(mut self) -> Candidate {
        self.request.proclaims_when_ready = true;
        self
    }

    /// Declares that the caller campaigns again after each term, as [`Candidate::run_until`] does. A
    /// transfer then counts on this candidate for the election's quorum.
    pub fn stands_again(mut self) -> Candidate {
        self.request.stands_again = true;
        self
    }

    /// Sets the value to publish when this candidate is elected, such as its address.
    pub fn value(mut self, value: impl Into<String>) -> Candidate {
        self.request.value = value.into();
        self
    }

    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Candidate {
        self.request.labels.insert(key.into(), value.into());
        self
    }

    pub fn labels(mut self, labels: BTreeMap<String, String>) -> Candidate {
        self.request.labels = labels;
        self
    }

    /// Sets the TTL of the candidate's session: how long the others wait if this process dies. The
    /// default is 15 s. Has no effect with [`Candidate::session`].
    pub fn ttl(mut self, ttl: Duration) -> Candidate {
        self.ttl = ttl;
        self
    }

    /// Campaigns with an existing session instead of opening a new one.
    pub fn session(mut self, session: &Session) -> Candidate {
        self.session = SessionSource::Fixed(session.clone());
        self
    }

    /// Uses an existing session, which a wait with a time limit replaces after an outage.
    pub fn replaceable_session(mut self, session: &ReplaceableSession) -> Candidate {
        self.session = SessionSource::Replaceable(session.clone());
        self
    }

    /// Declares sessions that keep their grants until the caller has finished, such as the session
    /// of a parent process. If one of these sessions leads the election, the campaign fails with
    /// the reason [`DEADLOCK`](crate::DEADLOCK) instead of waiting forever.
    pub fn nested_in(mut self, sessions: impl IntoIterator<Item = i64>) -> Candidate {
        self.outer_sessions.extend(sessions);
        self
    }

    /// Waits until this candidate is elected, runs `lead` for that one term, and resigns when
    /// `lead` has returned. The successor is the target of a handover if there is one, otherwise
    /// the next candidate in order. Candidates with the same id and session lead in turn.
    ///
    /// Returns an error if the term is lost, or if the session is lost before the election. If the
    /// future is dropped, the candidate withdraws. If no member responds after `lead` has returned,
    /// resigning continues in the background, or the candidate's own session expires.
    pub async fn run<T, F, A>(&self, lead: F) -> Result<T, Error>
    where
        F: FnOnce(Term) -> A,
        A: Future<Output = T>,
    {
        let elected = self.wait_until_elected(None).await?;
        elected.ok_or_else(|| Error::refused("an unlimited wait timed out"))?.run(lead).await
    }

    /// Waits up to `wait` to be elected, runs `lead` for that term, and resigns. On timeout,
    /// withdraws and returns `None`. The timeout covers connecting and outages, and does not
    /// interrupt `lead`. See [`Candidate::run`] for errors and cancellation.
    pub async fn run_within<T, F, A>(&self, wait: Duration, lead: F) -> Result<Option<T>, Error>
    where
        F: FnOnce(Term) -> A,
        A: Future<Output = T>,
    {
        match self.wait_until_elected(Some(wait)).await? {
            Some(leadership) => leadership.run(lead).await.map(Some),
            None => Ok(None),
        }
    }

    /// Runs `lead` for one term after another until `stop` completes. Campaigns again after every
    /// term, loss and outage. `stop` ends a running term as a loss does: [`lost`](crate::Held::lost) returns,
    /// and the leader resigns once `lead` has ended.
    ///
    /// A missing permission is logged and retried. So is a refused login, but only if an earlier login of
    /// this client has succeeded. Also fails if the candidate is invalid, the client is closed, or the
    /// session of [`Candidate::session`] is lost.
    pub async fn run_until<F, A>(&self, stop: impl Future<Output = ()>, mut lead: F) -> Result<(), Error>
    where
        F: FnMut(Term) -> A,
        A: Future<Output = ()>,
    {
        let returning = &self.clone().stands_again();

        let mut stop = pin!(stop);
        let mut backoff = Backoff::default();
        let mut pause = Duration::ZERO;
        loop {
            let campaign = async move {
                self.pause(pause).await;
                returning.campaign_with_retries().await
            };
            let leadership = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                leadership = campaign => leadership.inspect_err(|error| self.report_end(error))?,
            };

            let elected_at = Moment::now();
            let held = leadership.term.clone();
            let mut leading = pin!(leadership.run(&mut lead));
            tokio::select! {
                _ = &mut leading => {
                    if Moment::now().since(elected_at) >= BRIEF_TERM {
                        backoff = Backoff::default();
                    }
                    let has_failed = held.grant().read(|status| status.failure.is_some());
                    pause = if has_failed { after_setback(pause) } else { backoff.next_delay() };
                    continue;
                }
                () = &mut stop => held.end("the candidate was stopped"),
            }

            // The only possible error is the loss caused above.
            let _ = leading.await;
            return Ok(());
        }
    }

    /// Campaigns until elected. Retries after everything that time or an operator can repair.
    async fn campaign_with_retries(&self) -> Result<Leadership, Error> {
        let mut backoff = Backoff::default();
        let mut pause = Duration::ZERO;
        let mut reported = None;
        loop {
            match self.wait_until_elected(None).await {
                Ok(Some(leadership)) => return Ok(leadership),
                // The next attempt opens a new session, unless the caller supplied one.
                Ok(None) | Err(Error::Lost(_)) => {
                    self.session.check()?;
                }
                Err(error) if error.is_transient() => {
                    tracing::warn!(election = self.request.name, %error, "campaign failed; retrying");
                }
                Err(error) if self.outlasts(&error) => {
                    if reported.as_ref() != Some(&error) {
                        report(format!(
                            "cannot stand in election {} yet, retrying: {error}",
                            self.request.name
                        ));
                    }
                    reported = Some(error);
                    pause = after_setback(pause);
                    self.pause(pause).await;
                    continue;
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns whether to retry after a refusal. The cluster reports a missing permission, but only an exit
    /// stops the rollout of a wrong password.
    fn outlasts(&self, error: &Error) -> bool {
        error.is_temporary()
            || error.is_denied()
            || (error.is_unauthorized() && self.client.login().has_succeeded())
    }

    /// Logs the error that ends the loop, because nothing may await its task.
    fn report_end(&self, error: &Error) {
        if !self.client.lifecycle().is_shutting_down() && *error != Error::Closed {
            report(format!("no longer standing in election {}: {error}", self.request.name));
        }
    }

    /// Waits before the next candidacy, which a shutdown fails at once.
    async fn pause(&self, duration: Duration) {
        let _ = tokio::time::timeout(duration, self.client.lifecycle().shutdown_begun()).await;
    }

    /// Opens a session if necessary, and campaigns until elected. Returns `None` if `limit` elapses
    /// first.
    async fn wait_until_elected(&self, limit: Option<Duration>) -> Result<Option<Leadership>, Error> {
        if self.final_rank.is_some() && self.live_rank.is_none() {
            return Err(Error::Setup(
                "final_rank_with needs a rank function; also call rank_with".to_owned(),
            ));
        }

        let wait = Wait::new(limit);
        let campaign = |session| self.campaign_in(session, wait, limit.is_some());
        self.session.wait(&self.client, Kind::Term, self.ttl, wait, campaign).await
    }

    /// Campaigns in one session. Fails if the session is lost or waiting would deadlock. On `None`,
    /// closes a session that was opened for this campaign.
    async fn campaign_in(
        &self,
        session: Session,
        wait: Wait,
        has_limit: bool,
    ) -> Result<Option<Leadership>, Error> {
        let owner = self.request.candidate_id.clone();
        let identity = Identity { session, kind: Kind::Term, name: self.request.name.clone(), owner };
        let enclosing = EnclosingHolders::of(&identity, &self.outer_sessions, has_limit);

        let elected = tokio::select! {
            biased;
            loss = identity.session.lost() => return Err(identity.session.core().error(loss)),
            // The campaign itself may have revealed that the session is lost.
            elected = self.campaign(&identity, wait) => elected.or_else(|error| identity.session.check().and(Err(error)))?,
            error = enclosing.detect_deadlock(&identity) => return Err(error),
        };

        if elected.is_none() && self.session.is_own() {
            // If this fails, the session expires.
            let _ = identity.session.close().await;
        }
        Ok(elected)
    }

    /// Campaigns until elected, or returns `None` after `wait`. If the server ends the candidacy
    /// or the term before the caller can start leading, campaigns again.
    async fn campaign(&self, identity: &Identity, wait: Wait) -> Result<Option<Leadership>, Error> {
        let deadline = wait.deadline;
        let owns_session = self.session.is_own();
        let rank_period = identity.session.core().deadline().ttl() / 3;
        let mut backoff = Backoff::default();

        loop {
            let mut acquisition = tokio::select! {
                biased;
                acquisition = Acquisition::begin(identity.clone(), owns_session) => acquisition?,
                () = sleep_until(deadline) => return Ok(None),
            };
            let session_id = identity.session.id();
            let mut request = CampaignRequest {
                session_id,
                acquisition_id: acquisition.id(),
                labels: with_process_labels(self.request.labels.clone()),
                ..self.request.clone()
            };

            if let Some(rank) = &self.live_rank {
                let limit = deadline.since(Moment::now()).max(FIRST_READING_MIN).min(rank_period);
                let reading = rank.read(limit).await;
                request.rank = *reading.as_ref().unwrap_or(&0);
                request.ineligible = reading.is_err();
                request.decline_reason = reading.err().unwrap_or_default().0;
                request.live_rank = true;
            }
            let client = identity.session.restrict(&self.client)?;
            let questions = Questions::of(&acquisition);
            let follow_rank = async {
                match &self.live_rank {
                    Some(rank) => {
                        Box::pin(rank.follow(
                            &client,
                            &request,
                            rank_period,
                            self.final_rank.as_ref(),
                            questions,
                        ))
                        .await
                    }
                    None => Box::pin(questions.answer_all()).await,
                }
            };

            let elected = tokio::select! {
                biased;
                elected = self.stand(&acquisition, request.clone(), wait) => elected?,
                never = follow_rank => match never {},
            };

            if elected.is_some() {
                self.client.rule_out_split().await?;
            }

            // `accept` fails if the term has ended before the response arrived.
            if let Some(elected) = elected
                && let Ok(held) = acquisition.accept(elected.token, elected.guard)
            {
                return Ok(Some(Leadership::new(held, elected.epoch, acquisition)));
            }

            // Either the deadline has passed, or the server has ended the candidacy.
            identity.session.check()?;
            acquisition.discard().await;
            if Moment::now() >= deadline {
                return Ok(None);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Enters the election and waits to be elected, using session reports to detect changes.
    /// Returns `None` if the server ends the candidacy or `wait` ends.
    async fn stand(
        &self,
        acquisition: &Acquisition,
        request: CampaignRequest,
        wait: Wait,
    ) -> Result<Option<Elected>, Error> {
        self.client.rule_out_split().await?;

        let deadline = wait.deadline;
        // Reports before this revision cannot contain a change of this candidacy.
        let mut min_revision = 0;
        let admin = acquisition.session().restrict(&wait.limit_calls(&self.client))?.admin();
        let mut backoff = Backoff::default();
        let mut exclusion = String::new();

        loop {
            if let Some((epoch, guard)) = acquisition.reported_grant() {
                return Ok(Some(Elected { epoch, token: guard.token, guard: Some(guard) }));
            }

            let response = match admin.stand(request.clone()).await {
                Ok(response) => response,
                Err(error) if error.reason() == ACQUISITION_ENDED => return Ok(None),
                Err(error) if error.is_transient() && Moment::now() < deadline => {
                    tokio::time::sleep(backoff.next_delay()).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if response.outcome() == StandOutcome::Leading {
                let guard = response.guard;
                return Ok(response.term.map(|term| Elected { epoch: term.epoch, token: term.token, guard }));
            }

            if !response.ineligible_reason.is_empty() && response.ineligible_reason != exclusion {
                exclusion = response.ineligible_reason;
                let CampaignRequest { name, candidate_id, .. } = &request;
                report(format!("candidate {candidate_id} cannot be elected in {name}: it {exclusion}"));
            }

            // Repeat the request once a newer report no longer lists the candidacy as waiting.
            min_revision = min_revision.max(response.header.map_or(0, |header| header.revision));
            let changed = acquisition.session().core().wait_for(move |ledger| {
                let revision = ledger.report_revision();
                let is_waiting = acquisition.reported_state(ledger) == Some(ReportedState::Waiting);
                (revision >= min_revision && !is_waiting).then_some(revision)
            });
            tokio::select! {
                revision = changed => min_revision = revision + 1,
                () = sleep_until(deadline) => return Ok(None),
            }
        }
    }
}

fn after_setback(previous_pause: Duration) -> Duration {
    (previous_pause * 2).clamp(SETBACK_PAUSE_MIN, SETBACK_PAUSE_MAX)
}
