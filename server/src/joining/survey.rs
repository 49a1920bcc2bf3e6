//! Queries the other members until a member without a cluster can decide what to do. The rules are
//! in `tenure_data::founding`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::founding::{Candidate, Data, Decision, Response, Wait};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::urls::Address;
use tenure_proto::internal::DescribeRequest;

use super::{Error, describe};
use crate::process::readiness::Readiness;
use crate::runtime::clock::Clock;
use crate::transport::net::Net;

/// The delay between two rounds of requests doubles from the first value to the second.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_millis(250);
/// Number of election timeouts for which a decision waits for silent members.
const GRACE_TIMEOUTS: u32 = 2;

/// The means to query other members before this one has an identity.
pub struct Survey<'a> {
    pub net: &'a Arc<dyn Net>,
    pub clock: &'a dyn Clock,
    pub readiness: &'a Readiness,
    /// Time limit of each call: one election timeout.
    pub timeout: Duration,
}

impl Survey<'_> {
    /// Repeats the survey until the decision is not to wait. A seed is refused only if it is the
    /// sole member of its list; one of several waits for the operator to stop the others.
    ///
    /// The decision to found a cluster must last for `hold`. While a member is silent, it must also
    /// last for a grace period, and so must the refusal of an empty member: the slowest member to
    /// start may be the one with the data.
    pub async fn decide(&self, candidate: &Candidate, hold: Duration) -> (Decision, Vec<Response>) {
        let is_empty = matches!(candidate.data, Data::Empty);
        let mut delay = DELAY_MIN;
        let mut decided_since_ms = None;
        let mut awaited = None;

        loop {
            let (decision, responses) = self.round(candidate, &mut awaited).await;
            let since_ms = decided_since_ms.take().unwrap_or_else(|| self.clock.now_ms());
            let grace = if candidate.has_heard_all(&responses) {
                Duration::ZERO
            } else {
                GRACE_TIMEOUTS * self.timeout
            };

            match &decision {
                Decision::Wait(wait) => self.readiness.set_waiting(explain(candidate, wait)),
                Decision::Refuse(cluster, addresses) if !is_empty && candidate.members.len() > 1 => {
                    self.readiness.set_waiting(Error::cluster_running(candidate, *cluster, addresses));
                }
                Decision::Refuse(..) if !is_empty => return (decision, responses),
                Decision::Adopt(_) | Decision::Join(_) => return (decision, responses),
                Decision::Found | Decision::Refuse(..) => {
                    if Duration::from_millis(self.clock.now_ms() - since_ms) >= hold.max(grace) {
                        return (decision, responses);
                    }
                    decided_since_ms = Some(since_ms);
                    self.report_hold(hold);
                }
            }

            tokio::time::sleep(delay).await;
            delay = (2 * delay).min(DELAY_MAX);
        }
    }

    /// Queries the members and decides once. An empty member that has seen a seed notes it in
    /// `awaited`, and keeps waiting while that is silent, because it may only be paused or restarting.
    pub(super) async fn round(
        &self,
        candidate: &Candidate,
        awaited: &mut Option<Address>,
    ) -> (Decision, Vec<Response>) {
        let responses = self.query(candidate).await;
        let decision = candidate.decide(&responses);
        if !matches!(candidate.data, Data::Empty) || matches!(decision, Decision::Join(_)) {
            return (decision, responses);
        }

        if let Decision::Wait(Wait::Seed(address)) = &decision {
            *awaited = Some(address.clone());
            return (decision, responses);
        }
        awaited.take_if(|seed| responses.iter().any(|response| response.address == *seed));
        (awaited.clone().map_or(decision, |seed| Decision::Wait(Wait::Seed(seed))), responses)
    }

    fn report_hold(&self, hold: Duration) {
        if hold.is_zero() {
            return self.readiness.set_waiting("waiting briefly for the members that have not responded");
        }
        self.readiness.set_delayed(format!(
            "waiting {} s before the recovered cluster starts, so that all former holders of locks and leaders of \
             elections have stopped; --recovery-wait sets this time",
            hold.as_secs_f64()
        ));
    }

    /// Queries every address that the candidate or a response names, once. Omits silent members.
    async fn query(&self, candidate: &Candidate) -> Vec<Response> {
        let mut queried = Vec::new();
        let mut responses = Vec::new();
        loop {
            let mut addresses = candidate.addresses(&responses);
            addresses.retain(|address| !queried.contains(address));
            if addresses.is_empty() {
                return responses;
            }

            let calls = addresses.iter().map(async |address| {
                let urls = address.to_strings();
                let description =
                    describe(&urls, DescribeRequest::default(), self.net, self.timeout).await.ok()?;
                Some(Response { address: address.clone(), description })
            });
            responses.extend(join_all(calls).await.into_iter().flatten());
            queried.extend(addresses);
        }
    }

    /// Explains why the `voters` of `cluster`, other than this member, do not help it to a quorum.
    /// Returns one sentence for each voter that is silent or belongs elsewhere.
    pub async fn absentees(&self, cluster: ClusterId, voters: &[(MemberId, Vec<String>)]) -> Vec<String> {
        let calls = voters.iter().map(async |(member, urls)| {
            let address = Address::parse(urls);
            let problem = match describe(urls, DescribeRequest::default(), self.net, self.timeout).await {
                Err(error) => format!("does not respond ({error})"),
                Ok(description) if description.cluster == cluster.0 => return None,
                Ok(description) if description.seed.is_some() => "has recovered data of its own".to_owned(),
                Ok(description) if description.cluster == 0 => "has an empty data directory".to_owned(),
                Ok(description) => format!(
                    "belongs to cluster {}, not {cluster} (keep the cluster that was recovered last, and empty the \
                     data directories of the other one)",
                    ClusterId(description.cluster)
                ),
            };
            Some(format!("member {member} at {address} {problem}"))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

/// Returns the text of `wait`. A seed that lacks a majority adds what data it has.
fn explain(candidate: &Candidate, wait: &Wait) -> String {
    match (wait, candidate.description().seed) {
        (Wait::Majority { .. }, Some(seed)) => format!("{wait}; this member has {}", seed.source),
        _ => wait.to_string(),
    }
}
