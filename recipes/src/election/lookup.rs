//! Read-only calls.

use std::collections::BTreeSet;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::range::key_after;
use tenure_proto::tenure::v1::election_leader_response::Pause;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::list_elections_response::{Election, Placement};
use tenure_proto::tenure::v1::{
    ElectionHistoryRequest, ElectionHistoryResponse, ElectionLeaderRequest, ElectionLeaderResponse,
    ElectionPolicy, ElectionTerm, ListElectionsRequest, ListElectionsResponse,
};

use super::keys::{Keys, Timer};
use super::state::{self, Candidates, State};
use super::{Elections, placement, quorum, validate};
use crate::guard;
use crate::key::ROOT;
use crate::numbers::{Epoch, HasEpoch, HasToken};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, header, range_request};
use crate::refusal::Error;

/// Maximum number of elections per page. Each takes three ranges of one transaction.
const ELECTIONS_PAGE_MAX: i64 = 40;
const HISTORY_PAGE: i64 = 100;
const HISTORY_PAGE_MAX: i64 = 1_000;

impl<P: Primitives> Elections<P> {
    /// Returns the latest term and, during a vacancy, the reason why no candidate is elected.
    pub async fn leader(&self, request: &ElectionLeaderRequest) -> Result<ElectionLeaderResponse, Error> {
        validate::name(&request.name)?;
        let keys = self.keys(&request.name);
        let candidates = if request.detail { Candidates::All } else { Candidates::IfVacant };
        let state = self.read(&keys, candidates).await?;

        let leading = state.leading();
        let mut response = ElectionLeaderResponse {
            header: header(state.revision),
            vacant: leading.is_none(),
            term: state.last.as_ref().map(|last| last.value.clone()),
            guard: leading.map(|term| guard::of(&keys.leader(term.epoch()), term.token())),
            pause: pause_reason(&state).into(),
            awaits_reports: leading.is_none() && state.policy.has_quorum(),
            ..ElectionLeaderResponse::default()
        };

        // Report a lost leader's end even before a transition has recorded it.
        if state.lost_term().is_some()
            && let Some(term) = &mut response.term
        {
            term.set_end(state.session_end.of_term());
        }
        let reports = state.reports();
        if response.pause() == Pause::Quorum {
            response.reports = reports.describe();
        }

        if request.detail {
            response.candidates = state.candidates.iter().map(|candidate| candidate.value.clone()).collect();
            for candidate in &mut response.candidates {
                let lacks_rank = state.policy.has_quorum()
                    && !quorum::can_report(candidate)
                    && !reports.includes(candidate);
                let unranked = lacks_rank.then(|| "has no rank function or --rank-command".to_owned());
                let reason = state.policy.eligibility.reason(candidate).or(unranked);
                candidate.ineligible_reason = reason.unwrap_or_default();
                candidate.report_missing = response.awaits_reports && !reports.includes(candidate);
            }
            response.failover_obstacle = failover_obstacle(&state).unwrap_or_default();
            response.policy =
                Some(ElectionPolicy { settle_s: state.settle_s(), ..state.policy.to_message() });
            response.handover = state.handover.map(|handover| handover.value);
        }
        Ok(response)
    }

    /// Returns the recorded terms, newest first, starting with the current one.
    pub async fn history(&self, request: &ElectionHistoryRequest) -> Result<ElectionHistoryResponse, Error> {
        validate::name(&request.name)?;
        let keys = self.keys(&request.name);
        let state = self.read(&keys, Candidates::None).await?;

        // An unset limit selects the default, and an unset `before_epoch` the newest terms.
        let limit = if request.limit <= 0 { HISTORY_PAGE } else { request.limit.min(HISTORY_PAGE_MAX) };
        let requested_end = Epoch(if request.before_epoch <= 0 { i64::MAX } else { request.before_epoch });
        let end_epoch = requested_end.min(state.epoch().next());

        // The history contains only ended terms, so add the running term separately.
        let latest = state.last.map(|last| last.value);
        let running = latest.filter(|term| term.end() == End::Running && term.epoch() < end_epoch);
        let (past_end, past_limit) = match &running {
            Some(term) => (term.epoch(), limit - 1),
            None => (end_epoch, limit),
        };

        let (past, more) = self.read_history_page(&keys, past_end, past_limit, state.revision).await?;
        let terms = running.into_iter().chain(past).collect();
        Ok(ElectionHistoryResponse { header: header(state.revision), terms, more })
    }

    /// Reads up to `limit` ended terms before the epoch `end` at `revision`, newest first. Also returns
    /// whether older terms are recorded.
    async fn read_history_page(
        &self,
        keys: &Keys,
        end: Epoch,
        limit: i64,
        revision: i64,
    ) -> Result<(Vec<ElectionTerm>, bool), Failure> {
        let terms = |from, to| (keys.past_term(from), keys.past_term(to));
        let start = end.back(limit);
        let reads =
            Reads::default().full_range(terms(start, end)).count(terms(Epoch::NONE, start)).at(revision);
        let mut found = reads.run(&self.primitives, Freshness::Linearizable).await?;
        let mut kvs = found.take();
        let mut has_older = found.counts.last().is_some_and(|older| *older > 0);

        // Epochs are consecutive, unless an operator has skipped some.
        let limit = usize::try_from(limit).unwrap_or(0);
        if has_older && kvs.len() < limit {
            kvs = self
                .primitives
                .range(RangeRequest { revision, ..range_request(terms(Epoch::NONE, end)) })
                .await?
                .kvs;
            has_older = kvs.len() > limit;
        }

        let terms = kvs.iter().rev().take(limit).map(state::decode_past_term).collect::<Result<_, _>>()?;
        Ok((terms, has_older))
    }

    /// Lists one page of the elections whose names start with `request.prefix` and follow
    /// `request.after`. A limit that is unset or too large selects the largest page.
    pub async fn list(&self, request: &ListElectionsRequest) -> Result<ListElectionsResponse, Error> {
        let limit = match request.limit {
            1..ELECTIONS_PAGE_MAX => request.limit,
            _ => ELECTIONS_PAGE_MAX,
        };

        let (first, to) = ROOT.below(&["elections"]);
        let mut from = first.max(ROOT.key(&["elections", &request.prefix]));
        if !request.after.is_empty() {
            from = from.max(key_after(&ROOT.key(&["elections", &request.after])));
        }

        // One extra key shows whether there is another page.
        let range = RangeRequest { limit: limit + 1, keys_only: true, ..range_request((from, to)) };
        let response = self.primitives.range(range).await?;
        let revision = response.header.map_or(0, |header| header.revision);

        // Each key has the form `elections/<name>`.
        let mut names: Vec<String> = response
            .kvs
            .iter()
            .filter_map(|kv| ROOT.segments(&kv.key)?.into_iter().nth(1))
            .take_while(|name| name.starts_with(&request.prefix))
            .collect();
        let page_size = usize::try_from(limit).unwrap_or(names.len());
        let more = names.len() > page_size;
        names.truncate(page_size);

        let mut elections = self.read_summaries(names, revision).await?;
        if request.with_placements {
            for election in &mut elections {
                self.add_placements(election).await?;
            }
        }
        Ok(ListElectionsResponse { header: header(revision), elections, more })
    }

    /// Reads where an election's leader and candidates run, and brings the rest of `election` up to date.
    async fn add_placements(&self, election: &mut Election) -> Result<(), Failure> {
        if election.vacant && election.candidates == 0 {
            return Ok(());
        }

        let state = self.read(&self.keys(&election.name), Candidates::All).await?;
        let waiting = state.candidates.iter().map(|stored| &stored.value);
        let waiting: BTreeSet<_> =
            waiting.map(|one| (placement::of_candidate(one), !state.policy.is_eligible(one))).collect();
        let waiting =
            waiting.into_iter().map(|(hosts, ineligible)| Placement { hosts, leads: false, ineligible });
        let leader = state.leading().map(|term| Placement {
            hosts: placement::of_leader(term),
            leads: true,
            ineligible: false,
        });

        election.placements = leader.into_iter().chain(waiting).collect();
        election.vacant = !state.has_leader;
        election.candidates = state.candidates.len() as i64;
        election.term = state.last.map(|last| last.value);
        Ok(())
    }

    /// Reads the latest term, vacancy and candidate count of each election at `revision`.
    async fn read_summaries(&self, names: Vec<String>, revision: i64) -> Result<Vec<Election>, Failure> {
        if names.is_empty() {
            return Ok(Vec::new());
        }

        let add = |reads: Reads, name: &String| {
            let keys = self.keys(name);
            reads.key(keys.latest_term()).count(keys.leaders()).count(keys.candidates())
        };
        let reads = names.iter().fold(Reads::default(), add).at(revision);
        let found = reads.run(&self.primitives, Freshness::Linearizable).await?;

        // Each election has the three results above.
        let mut elections = Vec::with_capacity(names.len());
        for ((name, ranges), counts) in
            names.into_iter().zip(found.ranges.chunks(3)).zip(found.counts.chunks(3))
        {
            let term = ranges[0].first().map(state::decode_term).transpose()?.map(|term| term.value);
            elections.push(Election {
                name,
                vacant: counts[1] == 0,
                term,
                candidates: counts[2] as i64,
                placements: Vec::new(),
            });
        }
        Ok(elections)
    }
}

/// Returns why nobody could succeed the current leader, if there is one.
fn failover_obstacle(state: &State) -> Option<String> {
    let leader = state.leading()?.leader.as_ref()?;
    if state.policy.has_quorum() {
        return state.reports().describe_shortage(leader);
    }

    let lack = if state.candidates.is_empty() { "stands" } else { "is eligible" };
    state.best_candidate().is_none().then(|| format!("no other candidate {lack}"))
}

/// Returns why no candidate is being elected.
fn pause_reason(state: &State) -> Pause {
    if state.has_leader {
        return Pause::None;
    }
    if state.is_running(Timer::Revocation) {
        return Pause::Revocation;
    }

    // The delay after a lost leader applies even before its timer has been started.
    let is_delay_due =
        state.lost_term().is_some() && state.policy.lock_delay_s > 0 && !state.session_end.waives_delay;
    if is_delay_due || state.is_delayed() || state.is_running(Timer::DelayPending) {
        return Pause::LockDelay;
    }

    if state.policy.has_quorum() && !state.candidates.is_empty() {
        let reports = state.reports();
        let awaits_target = state.handover_target().is_some_and(|target| !reports.includes(&target.value));
        if reports.winner().is_none() || awaits_target {
            return Pause::Quorum;
        }
    }
    if state.best_candidate().is_none() {
        return Pause::NoCandidate;
    }
    if state.is_running(Timer::Settle) { Pause::Settle } else { Pause::None }
}
