//! Observes an election: reports every term and every vacancy once and in order, across any number
//! of broken connections. After a restore it starts again from the current state.

use tenure_proto::tenure::v1::election_event::{Event, Proclaimed};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{ElectionEvent, ElectionHistoryRequest, ElectionObserveRequest, ElectionTerm};

use crate::api::stubs::elections;
use crate::connection::client::Client;
use crate::connection::error::{CLUSTER_CHANGED, Error};
use crate::connection::feed::{Feed, HEARTBEAT};

/// A stream of an election's events. If the cluster is restored from a backup, it continues with
/// the current term or vacancy, whose epoch may be smaller than earlier ones.
///
/// ```no_run
/// use tenure_client::ObserverEvent;
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let mut observer = client.election("db/main").observe();
/// loop {
///     match observer.next().await? {
///         ObserverEvent::Started(term) => println!("epoch {}: {}", term.epoch, term.value),
///         ObserverEvent::Vacant(_) => println!("no leader"),
///         other => println!("{other:?}"),
///     }
/// }
/// # }
/// ```
pub struct Observer {
    feed: Feed<ElectionObserveRequest, ElectionEvent>,
    /// The latest event that was reported. After a reconnect the server repeats some events; those
    /// up to this one are skipped.
    position: Position,
    /// The revision of that event.
    revision: i64,
    /// The last term whose start was reported, with the last value that was reported.
    term: ElectionTerm,
    /// The stream was reopened, and the history has not been compared yet.
    must_check_history: bool,
    client: Client,
}

/// The position of an event in an election's history. Events are reported in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    epoch: i64,
    phase: Phase,
}

/// The phases of an epoch, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Initial,
    Started,
    Ended,
    /// The term had no successor.
    Vacant,
}

impl Observer {
    pub(crate) fn new(client: Client, name: &str, from_epoch: i64) -> Observer {
        let request = ElectionObserveRequest { name: name.to_owned(), from_epoch };
        let feed = Feed::new(client.clone(), request, |channel, request| {
            Box::pin(async move { elections(channel).observe(request).await })
        });

        Observer {
            feed: feed.with_heartbeat(HEARTBEAT).across_clusters(|request| request.from_epoch = 0),
            position: Position::default(),
            revision: 0,
            term: ElectionTerm::default(),
            must_check_history: false,
            client,
        }
    }

    /// Returns the next event. While no member can be reached, keeps trying without a time limit.
    /// Cancel-safe: no event is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if self.must_check_history {
                self.restart_if_rolled_back().await?;
            }

            let Some(message) = self.feed.step().await? else {
                // The stream was opened. It starts from the current state in a recovered cluster.
                if self.feed.request.from_epoch == 0 {
                    self.position = Position::default();
                    self.term = ElectionTerm::default();
                }
                // A restore that kept the cluster ID may have undone the terms reported so far.
                self.must_check_history = self.position.epoch > 0;
                continue;
            };

            let revision = message.header.map_or(i64::MAX, |header| header.revision);
            let Some(event) = message.event else { continue };
            if let Some(event) = self.record(event, revision) {
                return Ok(event);
            }
        }
    }

    /// Starts again from the current state if the election's history has been rolled back.
    async fn restart_if_rolled_back(&mut self) -> Result<(), Error> {
        match self.history_continues().await {
            Ok(true) => {}
            Ok(false) => {
                tracing::warn!(
                    election = self.feed.request.name,
                    "election history was rolled back; observing from the current state"
                );
                self.position = Position::default();
                self.feed.request.from_epoch = 0;
                self.feed.restart();
            }
            // Reopening the stream makes `next` repeat this check.
            Err(error) if error.is_transient() || error.reason() == CLUSTER_CHANGED => self.feed.restart(),
            Err(error) => return Err(error),
        }

        self.must_check_history = false;
        Ok(())
    }

    /// Returns whether the server's history is consistent with the last reported event.
    async fn history_continues(&mut self) -> Result<bool, Error> {
        let name = self.feed.request.name.clone();
        let request =
            ElectionHistoryRequest { name: name.clone(), before_epoch: self.position.epoch + 1, limit: 1 };
        let mut response = self.client.admin().election_history(request).await?;
        let Some(term) = response.terms.pop() else {
            // The term is no longer stored. If later terms exist, it was pruned and not rolled
            // back.
            let latest = self.client.election(name).history(1).await?;
            return Ok(!latest.is_empty());
        };

        // After a restore, the epoch is missing, belongs to another term, or is running again.
        let identity =
            |term: &ElectionTerm| (term.token, term.leader.as_ref().map(|leader| leader.id.clone()));
        let is_same = if self.term.epoch == term.epoch {
            identity(&self.term) == identity(&term)
        } else {
            term.token <= self.revision
        };
        let is_revived = self.position.phase >= Phase::Ended && term.end() == End::Running;
        Ok(term.epoch == self.position.epoch && is_same && !is_revived)
    }

    /// Advances the observer's position to `event`, and returns the event to deliver.
    /// Filters out progress notifications and the duplicates that the server sends after a
    /// reconnect. Also sets the epoch from which a reopened stream resumes.
    fn record(&mut self, event: Event, revision: i64) -> Option<Event> {
        let position = match &event {
            Event::Started(term) => Position { epoch: term.epoch, phase: Phase::Started },
            Event::Ended(term) => Position { epoch: term.epoch, phase: Phase::Ended },
            Event::Vacant(vacant) => Position { epoch: vacant.epoch, phase: Phase::Vacant },
            Event::Gap(gap) => Position { epoch: gap.to, phase: Phase::Vacant },
            // A repeated value is harmless, so proclamations are not deduplicated.
            Event::Proclaimed(proclaimed) => {
                self.term.value.clone_from(&proclaimed.value);
                return Some(event);
            }
            Event::Progress(_) => return None,
        };

        match &event {
            Event::Started(term) if position > self.position => self.term = term.clone(),
            // A repeated start carries the current value, which may have changed in the meantime.
            Event::Started(term) if position == self.position && term.value != self.term.value => {
                let proclaimed = Proclaimed { epoch: term.epoch, seq: term.seq, value: term.value.clone() };
                return self.record(Event::Proclaimed(proclaimed), revision);
            }
            _ if position <= self.position => return None,
            _ => {}
        }

        self.position = position;
        self.revision = revision;
        // An epoch of 0 would resume from the current state and could skip terms.
        self.feed.request.from_epoch = position.epoch.max(1);
        Some(event)
    }
}
