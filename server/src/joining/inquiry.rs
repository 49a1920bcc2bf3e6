//! Queries the other members until a member without a cluster can decide what to do. The rules are
//! in `tenure_data::founding`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::founding::{Candidate, Decision, Response, Search, Wait};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::recovery::Holders;
use tenure_data::urls::Address;
use tenure_proto::internal::{ClusterDescription, DescribeRequest, Vacancy};
use tenure_recipes::job::format_time;

use super::{Error, describe};
use crate::peers::Port;
use crate::process::readiness::Readiness;
use crate::runtime::clock::Clock;
use crate::transport::net::Net;

/// The delay between two rounds of requests doubles from the first value to the second.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_millis(250);
/// Maximum delay while all members respond and are about to found a cluster.
const FOUNDING_DELAY_MAX: Duration = Duration::from_millis(40);
/// Number of election timeouts for which a decision waits for silent members.
const GRACE_TIMEOUTS: u32 = 2;
/// Interval at which a seed repeats its invitation to a member that does not respond.
const INVITATION_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum time for which each of several empty members can be invited before they found a cluster.
const INVITATION_WINDOW: Duration = Duration::from_millis(250);
// A seed must repeat its invitation within the window, or the members would found an empty cluster.
const _: () = assert!(INVITATION_INTERVAL.as_millis() < INVITATION_WINDOW.as_millis());

/// The means to query other members before this one has an identity.
pub struct Inquiry<'a> {
    pub net: &'a Arc<dyn Net>,
    pub clock: &'a dyn Clock,
    pub readiness: &'a Readiness,
    pub port: &'a Port,
    /// Time limit of each call: one election timeout.
    pub timeout: Duration,
}

impl Inquiry<'_> {
    /// Repeats a seed's inquiry until the decision is not to wait. A seed is refused only if it is the
    /// sole member of its list; one of several waits for the operator to stop the others.
    ///
    /// The decision to found a cluster must last for the wait of `holders`. While a member is silent, it
    /// must also last for a grace period: the slowest member to start may be the one with the data.
    pub async fn decide(&self, candidate: &Candidate, holders: &Holders) -> (Decision, Vec<Response>) {
        let hold = holders.wait;
        let mut search = Search::new(candidate.clone(), true);
        let mut delay = Duration::ZERO;
        let mut decided_since_ms = None;

        loop {
            let (decision, responses) = self.round(&mut search, delay).await;
            let since = decided_since_ms.take();
            let since_ms = since.unwrap_or_else(|| self.clock.now_ms());

            match &decision {
                Decision::Wait(wait) => self.readiness.set_waiting(explain(candidate, wait)),
                Decision::Refuse(cluster, addresses) if candidate.members.len() > 1 => {
                    self.readiness.set_waiting(Error::cluster_running(candidate, *cluster, addresses));
                }
                Decision::Found if self.elapsed(since_ms) < hold.max(self.grace(candidate, &responses)) => {
                    if since.is_none() {
                        self.report_hold(holders);
                    }
                    decided_since_ms = Some(since_ms);
                }
                _ => return (decision, responses),
            }

            delay = (2 * delay).clamp(DELAY_MIN, DELAY_MAX);
        }
    }

    /// Repeats the inquiry of an empty member in the state `new` until the decision is not to wait.
    ///
    /// The member agrees to a founding only after members with data have had time to call it. That is
    /// `sole_wait` if its list names only itself. A refusal must last while a seed may be starting.
    pub(super) async fn decide_without_data(
        &self,
        candidate: &Candidate,
        sole_wait: Duration,
    ) -> (Decision, Vec<Response>) {
        let mut search = Search::new(candidate.clone(), true);
        let window = if candidate.members.len() > 1 { INVITATION_WINDOW } else { sole_wait };
        let started_ms = self.clock.now_ms();
        let mut delay = Duration::ZERO;
        let mut refused_since_ms = None;

        loop {
            let (decision, responses) = self.round(&mut search, delay).await;
            let since_ms = refused_since_ms.take().unwrap_or_else(|| self.clock.now_ms());
            let has_listened = self.elapsed(started_ms) >= window;
            if has_listened {
                self.offer(Vacancy::Founder);
            }

            let refusal_grace = INVITATION_WINDOW.max(self.grace(candidate, &responses));
            match &decision {
                Decision::Wait(wait) => self.readiness.set_waiting(wait),
                Decision::Found if !has_listened => self.readiness.set_working(
                    "this member has no data, and gives the members of a former cluster time to call it",
                ),
                Decision::Refuse(..) if self.elapsed(since_ms) < refusal_grace => {
                    refused_since_ms = Some(since_ms);
                    self.report_hold(&Holders::default());
                }
                _ => return (decision, responses),
            }

            let is_imminent = matches!(decision, Decision::Found | Decision::Wait(Wait::Member(_)));
            delay = (2 * delay).clamp(DELAY_MIN, if is_imminent { FOUNDING_DELAY_MAX } else { DELAY_MAX });
        }
    }

    /// Tells the other members from now on that this one is empty.
    pub(super) fn offer(&self, vacancy: Vacancy) {
        self.port.announce(ClusterDescription { vacancy: vacancy.into(), ..ClusterDescription::default() });
    }

    /// Returns the time for which a decision waits for the members that are missing in `responses`.
    fn grace(&self, candidate: &Candidate, responses: &[Response]) -> Duration {
        if candidate.has_heard_all(responses) { Duration::ZERO } else { GRACE_TIMEOUTS * self.timeout }
    }

    fn elapsed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.clock.now_ms() - since_ms)
    }

    /// Waits for `delay`, queries the members and decides once. The decision covers all invitations
    /// until the caller next yields, because the peer port runs on the same thread.
    pub(super) async fn round(&self, search: &mut Search, delay: Duration) -> (Decision, Vec<Response>) {
        let query = async {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            self.query(|responses| search.addresses(responses), |address| search.request(address)).await
        };
        let responses = tokio::select! {
            biased;
            responses = query => responses,
            never = self.invite(search) => match never {},
        };

        for inviter in self.port.inviters() {
            search.accept(inviter);
        }
        search.caller = self.port.caller();
        (search.decide(&responses), responses)
    }

    /// Invites each member as soon as it listens. The queries alone would come too late, because a
    /// round waits for the slowest address.
    async fn invite(&self, search: &Search) -> ! {
        let invitations = search.invitees().map(async |address| {
            let urls = address.to_strings();
            while describe(&urls, search.request(address), self.net, self.timeout).await.is_err() {
                tokio::time::sleep(INVITATION_INTERVAL).await;
            }
        });

        join_all(invitations).await;
        std::future::pending().await
    }

    fn report_hold(&self, holders: &Holders) {
        let hold = holders.wait;
        if hold.is_zero() {
            return self.readiness.set_waiting("waiting briefly for the members that have not responded");
        }

        let end_s = (Duration::from_millis(self.clock.unix_ms()).saturating_add(hold)).as_secs();
        let cause = holders
            .long_wait
            .as_ref()
            .map(|cause| format!("; it takes that long {cause}"))
            .unwrap_or_default();
        self.readiness.set_delayed(format!(
            "waiting {} s before the recovered cluster starts, until {}, so that all former holders of locks and \
             leaders of elections have stopped{cause}",
            hold.as_secs_f64(),
            format_time(end_s.try_into().unwrap_or(i64::MAX))
        ));
    }

    /// Queries each address once, until the responses lead to no further ones. Omits silent members.
    pub async fn query(
        &self,
        addresses: impl Fn(&[Response]) -> Vec<Address>,
        request: impl Fn(&Address) -> DescribeRequest,
    ) -> Vec<Response> {
        let mut queried = Vec::new();
        let mut responses = Vec::new();
        loop {
            let done = queried.len();
            for address in addresses(&responses) {
                if !queried.contains(&address) {
                    queried.push(address);
                }
            }
            if queried.len() == done {
                return responses;
            }

            let calls = queried[done..].iter().map(async |address| {
                let urls = address.to_strings();
                let description = describe(&urls, request(address), self.net, self.timeout).await.ok()?;
                Some(Response { address: address.clone(), description })
            });
            responses.extend(join_all(calls).await.into_iter().flatten());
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
                    "belongs to cluster {}, not {cluster} (compare both with `tenure doctor`, and stop the \
                     members of the one that you do not need)",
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
