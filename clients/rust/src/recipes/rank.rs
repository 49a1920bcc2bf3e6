//! A rank that follows the application; see "Live ranks" in `docs/internals/holder-protocol.md`.

use std::any::Any;
use std::fmt::{self, Display};
use std::future::{Future, pending};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use tenure_proto::tenure::v1::election_event::Event;
use tenure_proto::tenure::v1::update_candidate_response::Outcome;
use tenure_proto::tenure::v1::{CampaignRequest, ElectionLeaderRequest, UpdateCandidateRequest};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::observer::Observer;
use super::questions::Questions;
use crate::connection::client::Client;
use crate::connection::clock::{Moment, whole_seconds};
use crate::connection::simulation;
use crate::connection::split::report;

/// Time between readings while the election is vacant.
const VACANT_PERIOD: Duration = Duration::from_millis(500);
/// Duration up to which a reading suits even the shortest settling period.
const QUICK_READING: Duration = Duration::from_millis(500);
/// Time limit of the function for a final rank, which may have to stop a replica first.
pub const FINAL_READING_MAX: Duration = Duration::from_mins(1);

/// Numbers the updates of all candidacies, so that a delayed one cannot block those of a later one.
fn next_seq() -> i64 {
    static NEXT_SEQ: AtomicI64 = AtomicI64::new(1);
    let process = simulation::current();
    process.as_ref().map_or(&NEXT_SEQ, |process| &process.next_rank_seq).fetch_add(1, Ordering::Relaxed)
}

/// The error by which a rank function declines with a reason, which every reader of the election sees.
/// The function may return it as it is, or as a `Box<dyn Error + Send + Sync>`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decline(pub String);

impl Display for Decline {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Decline {}

/// A rank, or the reason of an ineligible candidate, which may be empty.
pub(super) type Reading = Result<i64, Decline>;

type Call = BoxFuture<'static, Result<Reading, String>>;

/// Converts what a rank function has returned. Any error but a [`Decline`] is a failure.
fn to_reading<E: Display + 'static>(result: Result<Option<i64>, E>) -> Result<Reading, String> {
    let error = match result {
        Ok(rank) => return Ok(rank.ok_or_else(Decline::default)),
        Err(error) => error,
    };

    let any: &dyn Any = &error;
    let boxed = any.downcast_ref::<Box<dyn std::error::Error + Send + Sync>>();
    let decline = any.downcast_ref::<Decline>().or_else(|| boxed?.downcast_ref());
    decline.map(|decline| Err(decline.clone())).ok_or_else(|| error.to_string())
}

/// The application's function for its rank after the end of a term.
#[derive(Clone)]
pub(super) struct FinalRank(Arc<dyn Fn(i64) -> Call + Send + Sync>);

impl FinalRank {
    pub fn new<A, E>(function: impl Fn(i64) -> A + Send + Sync + 'static) -> FinalRank
    where
        A: Future<Output = Result<Option<i64>, E>> + Send + 'static,
        E: Display + 'static,
    {
        FinalRank(Arc::new(move |epoch| function(epoch).map(to_reading).boxed()))
    }
}

/// The application's function for its rank.
pub(super) struct LiveRank {
    function: Box<dyn Fn() -> Call + Send + Sync>,
    /// Held during a call. One that blocks its thread cannot be cancelled, and must not be repeated.
    running: Mutex<()>,
    is_failing: AtomicBool,
    /// The last update has no response, so it may still be applied, even to a later candidacy.
    is_in_doubt: AtomicBool,
    was_too_slow: AtomicBool,
}

impl LiveRank {
    pub fn new<A, E>(function: impl Fn() -> A + Send + Sync + 'static) -> Arc<LiveRank>
    where
        A: Future<Output = Result<Option<i64>, E>> + Send + 'static,
        E: Display + 'static,
    {
        Arc::new(LiveRank {
            function: Box::new(move || function().map(to_reading).boxed()),
            running: Mutex::default(),
            is_failing: AtomicBool::default(),
            is_in_doubt: AtomicBool::default(),
            was_too_slow: AtomicBool::default(),
        })
    }

    pub async fn read(self: &Arc<Self>, limit: Duration) -> Reading {
        let rank = self.clone();
        self.call(move || (rank.function)(), limit).await
    }

    /// Calls a function in a task of its own, which is cancelled after `limit`.
    async fn call(
        self: &Arc<Self>,
        function: impl FnOnce() -> Call + Send + 'static,
        limit: Duration,
    ) -> Reading {
        let rank = self.clone();
        let mut call = JoinSet::new();
        call.spawn(async move {
            let _running = rank.running.lock().await;
            function().await
        });

        let result = match tokio::time::timeout(limit, call.join_next()).await {
            Ok(Some(Ok(result))) => result,
            Ok(_) => Err("it panicked".to_owned()),
            Err(_) => Err(format!("it did not return within {limit:?}")),
        };

        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let Err(error) = &result
            && !was_failing
        {
            tracing::warn!(error, "the rank function failed, so the candidate is ineligible");
        }
        result.unwrap_or_else(|_| Err(Decline::default()))
    }

    /// Keeps the candidacy that `request` has entered up to date, until this future is dropped.
    pub async fn follow(
        self: &Arc<Self>,
        client: &Client,
        request: &CampaignRequest,
        period: Duration,
        final_rank: Option<&FinalRank>,
        mut questions: Questions,
    ) -> ! {
        let mut vacancies =
            Vacancies { observer: Some(Observer::new(client.clone(), &request.name, 0)), is_vacant: false };
        let mut sent =
            if request.ineligible { Err(Decline(request.decline_reason.clone())) } else { Ok(request.rank) };
        let mut reported_epoch = None;
        let mut is_withdrawn = false;

        loop {
            let pause = if vacancies.is_vacant { VACANT_PERIOD.min(period) } else { period };
            let question = tokio::select! {
                biased;
                request = questions.next() => request.question,
                _ = tokio::time::timeout(pause, vacancies.next()), if !is_withdrawn => 0,
                () = std::future::ready(()), if is_withdrawn => 0,
            };

            let due_epoch =
                awaited_epoch(client, &request.name).await.filter(|epoch| Some(*epoch) != reported_epoch);
            let started = Moment::now();
            let reading = match due_epoch.zip(final_rank.cloned()) {
                Some((epoch, FinalRank(function))) => {
                    self.call(move || function(epoch), FINAL_READING_MAX).await
                }
                None => self.read(period).await,
            };
            let took = Moment::now().since(started);
            if reading.is_ok() && took > QUICK_READING && !self.was_too_slow.load(Ordering::Relaxed) {
                client.pool().spawn(self.clone().warn_if_too_slow(
                    client.clone(),
                    request.name.clone(),
                    took,
                ));
            }

            // A report stands until the rank changes.
            let new_report = due_epoch.filter(|_| reading.is_ok());
            is_withdrawn = due_epoch.is_none() && reported_epoch.is_some() && reading != sent;
            if new_report.is_some() || reading != sent {
                reported_epoch = new_report;
            } else if question == 0 && !self.is_in_doubt.load(Ordering::Relaxed) {
                continue;
            }
            sent.clone_from(&reading);
            self.is_in_doubt.store(true, Ordering::Relaxed);

            let update = UpdateCandidateRequest {
                name: request.name.clone(),
                session_id: request.session_id,
                candidate_id: request.candidate_id.clone(),
                seq: next_seq(),
                rank: reading.as_ref().ok().copied(),
                ineligible: Some(reading.is_err()),
                decline_reason: reading.err().unwrap_or_default().0,
                question,
                ended_epoch: reported_epoch,
                ..UpdateCandidateRequest::default()
            };
            let response = client.admin().update_candidate(update).await;
            let is_stored = response.is_ok_and(|response| response.outcome() == Outcome::Updated);
            self.is_in_doubt.store(!is_stored, Ordering::Relaxed);
        }
    }

    /// Warns once if a reading that `took` this long could miss the settling period.
    /// If the leader fails during a reading, that one and the next must end within the period.
    async fn warn_if_too_slow(self: Arc<Self>, client: Client, name: String, took: Duration) {
        let request = ElectionLeaderRequest { name: name.clone(), detail: true };
        let Ok(response) = client.admin().election(request).await else { return };
        let settle_s = response.policy.filter(|policy| policy.quorum() == 0).unwrap_or_default().settle_s;
        let needed_s = whole_seconds(took * 2);

        if (1..needed_s).contains(&settle_s) && !self.was_too_slow.swap(true, Ordering::Relaxed) {
            report(format!(
                "reading the rank for election {name} took {took:.1?}, so an outdated rank may decide; run \
                 `tenure policy election {name} --settle {needed_s}s`"
            ));
        }
    }
}

/// Returns the ended epoch if the election waits for final ranks. Unlike an observer's event, this
/// response is never outdated when it is sent.
async fn awaited_epoch(client: &Client, name: &str) -> Option<i64> {
    let request = ElectionLeaderRequest { name: name.to_owned(), detail: false };
    let response = client.admin().election(request).await.ok()?;
    response.awaits_reports.then(|| response.term.map_or(0, |term| term.epoch))
}

/// Follows whether an election has a leader.
struct Vacancies {
    /// `None` once it has failed for good.
    observer: Option<Observer>,
    is_vacant: bool,
}

impl Vacancies {
    /// Waits until a vacancy begins. Cancel-safe.
    async fn next(&mut self) {
        while let Some(observer) = &mut self.observer {
            match observer.next().await {
                Ok(Event::Started(_)) => self.is_vacant = false,
                Ok(Event::Ended(_) | Event::Vacant(_)) if !self.is_vacant => {
                    self.is_vacant = true;
                    return;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot observe the election, so a vacancy will not update the rank");
                    self.observer = None;
                    self.is_vacant = false;
                }
            }
        }
        pending().await
    }
}
