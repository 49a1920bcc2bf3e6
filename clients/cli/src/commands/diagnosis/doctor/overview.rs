//! Collects the state of all members. This needs a quorum only to log in. Each call has a time limit.

use std::collections::BTreeSet;
use std::future::ready;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tenure_problems::members;
use tenure_proto::etcdserverpb::{self, AlarmType};
use tenure_proto::majority;
use tenure_proto::tenure::v1::MemberStatus;

use super::report::{CALL_TIMEOUT, Report, health_at};
use super::splits::{self, Split};
use crate::connection::Endpoints;
use crate::failure::{Failure, Obstacle};

/// Everything that the endpoints lead to.
#[derive(Default)]
pub struct Overview {
    /// If no cluster lists its members, a single one without members.
    pub clusters: Vec<Cluster>,
    /// Covers all members that responded, also those that no cluster lists.
    pub splits: Vec<Split>,
    /// The members that do not serve clients yet, each as a description with its reason.
    pub waiting: Vec<(String, String)>,
    /// The endpoints that refused the queries and belong to no listed member, each with its error.
    pub refusals: Vec<(String, String)>,
    /// The endpoints that did not respond and belong to no listed member.
    pub unreachable: Vec<String>,
}

/// The state of one cluster.
#[derive(Default)]
pub struct Cluster {
    /// 0 if `members` is empty.
    pub cluster_id: u64,
    /// Empty if no member has a cluster yet, or if none accepted the login.
    pub members: Vec<Member>,
    /// The newest member list.
    pub listed: Vec<etcdserverpb::Member>,
    /// Present if no members are listed.
    pub headcount: Option<Headcount>,
    pub state: State,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum State {
    /// It has a leader, and [`Overview::collect_confirmed`] has made a linearizable read.
    Confirmed,
    /// It has a leader, but no read has confirmed a quorum.
    Unconfirmed,
    /// It has no leader, because members wait for their cluster and none is listed as a voter yet.
    Starting,
    /// It has no leader, and a cluster with a leader has taken over one of its addresses.
    Replaced,
    /// It has no leader for another reason.
    #[default]
    Leaderless,
}

impl State {
    fn of(has_leader: bool, is_starting: bool) -> State {
        match (has_leader, is_starting) {
            (true, _) => State::Unconfirmed,
            (false, true) => State::Starting,
            (false, false) => State::Leaderless,
        }
    }
}

/// Numbers of members, including learners, from the typed statuses. Those need no login.
#[derive(Clone, Copy)]
pub struct Headcount {
    pub responding: usize,
    pub known: usize,
    /// The members that no endpoint leads to could form a quorum.
    pub omits_majority: bool,
}

pub struct Member {
    pub id: u64,
    /// Empty until the member has started once.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    pub report: Result<Report, Absence>,
}

/// The reason why a member has no report.
pub struct Absence {
    pub cause: Cause,
    pub reason: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// It does not serve clients yet.
    Waits,
    /// It refuses the queries, or the TLS handshake fails.
    Refuses,
    /// A login needs a leader, which it lacks.
    LacksLeader,
    Unreachable,
}

/// The result of the queries at one address.
struct Response {
    address: String,
    /// The address in a form that can be compared.
    url: String,
    result: Result<Report, Failure>,
}

impl Overview {
    /// Collects the overview, and tries a linearizable read in each cluster that has a leader.
    pub async fn collect_confirmed(endpoints: &Endpoints) -> Result<Overview, Failure> {
        let mut overview = Overview::collect(endpoints).await?;
        for cluster in &mut overview.clusters {
            if cluster.confirm(endpoints).await {
                cluster.state = State::Confirmed;
            }
        }
        Ok(overview)
    }

    /// Reads the typed statuses again. A member that no longer responds keeps its previous one.
    pub async fn refresh_health(&mut self, endpoints: &Endpoints) {
        let members = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.members);
        let reports = members.filter_map(|member| member.report.as_mut().ok());
        let refresh = async |report: &mut Report| {
            // A load balancer may lead to another member now.
            let health = health_at(endpoints, &report.address).await;
            if let Some(health) = health.filter(|health| health.member == report.member_id()) {
                report.health = Ok(health);
            }
        };
        join_all(reports.filter(|report| report.health.is_ok()).map(refresh)).await;
    }

    /// Queries the configured addresses, then the advertised addresses of the remaining members.
    /// Fails if no endpoint returns the member list, unless members wait or lack a leader.
    pub async fn collect(endpoints: &Endpoints) -> Result<Overview, Failure> {
        let mut responses = Response::fetch_all(endpoints, endpoints.addresses()).await;

        // A member's address can lead to a further cluster.
        let mut clusters = Vec::new();
        while let Some(newest) = next_cluster(&responses, &clusters).cloned() {
            clusters.push(Cluster::collect(endpoints, newest, &mut responses).await);
        }

        // Without any report of a leader, a refusal could hide a cluster that serves.
        if !clusters.iter().any(Cluster::has_leader)
            && let Some(refusal) = find_refusal(endpoints, &responses).await
        {
            return Err(refusal);
        }
        if clusters.is_empty() {
            return Overview::without_member_list(endpoints, responses).await;
        }

        let serving = clusters.iter().filter(|cluster| cluster.has_leader()).flat_map(Cluster::reports);
        let serving: Vec<String> = serving.map(|(_, report)| endpoints.url_of(&report.address)).collect();
        for cluster in clusters.iter_mut().filter(|cluster| !cluster.has_leader()) {
            let mut urls = cluster.listed.iter().flat_map(|member| &member.client_urls);
            if urls.any(|url| serving.contains(&endpoints.url_of(url))) {
                cluster.state = State::Replaced;
            }
        }

        let mut overview = Overview::default();
        for response in &responses {
            let member = clusters.iter().find_map(|cluster| {
                cluster.listed.iter().find(|member| {
                    response.is_from(cluster.cluster_id, member)
                        || response.is_advertised_by(endpoints, member)
                })
            });
            let name = member.map(|member| member.name.as_str()).filter(|name| !name.is_empty());
            match (response.waiting(name), &response.result) {
                (Some(waiting), _) => overview.waiting.push(waiting),
                (None, Err(failure)) if member.is_none() && failure.is_refusal() => {
                    overview.refusals.push((response.address.clone(), failure.to_string()));
                }
                (None, Err(_)) if member.is_none() => overview.unreachable.push(response.address.clone()),
                (None, _) => {}
            }
        }
        Ok(Overview { clusters, splits: confirm_splits(endpoints, &responses).await, ..overview })
    }

    /// Returns a cluster without members if an endpoint waits, or if the endpoints have no leader.
    /// Otherwise fails, with the most telling failure if there is one.
    async fn without_member_list(
        endpoints: &Endpoints,
        responses: Vec<Response>,
    ) -> Result<Overview, Failure> {
        // A login needs a quorum, but the typed status does not. It has no ID before the node runs.
        let statuses = join_all(endpoints.addresses().map(|address| health_at(endpoints, address))).await;
        let statuses: Vec<_> = statuses.into_iter().flatten().filter(|status| status.member != 0).collect();
        let has_leader = statuses.iter().any(|status| status.has_leader);
        let waiting: Vec<(String, String)> =
            responses.iter().filter_map(|response| response.waiting(None)).collect();

        if !waiting.is_empty() || (!has_leader && !statuses.is_empty()) {
            let splits = confirm_splits(endpoints, &responses).await;
            let headcount = Some(Headcount::of(&statuses, responses.len()));
            let state = State::of(has_leader, !waiting.is_empty());
            let cluster = Cluster { headcount, state, ..Cluster::default() };
            return Ok(Overview { clusters: vec![cluster], splits, waiting, ..Overview::default() });
        }

        let no_list = || Failure::failed("no endpoint returned the member list; pass a voter in --endpoints");
        let failures = responses.into_iter().filter_map(|response| response.result.err());
        Err(Failure::most_telling(failures).unwrap_or_else(no_list))
    }
}

/// Returns the report with the newest member list of a cluster that is not among `known`.
fn next_cluster<'a>(responses: &'a [Response], known: &[Cluster]) -> Option<&'a Report> {
    let is_new = |report: &&Report| known.iter().all(|cluster| cluster.cluster_id != report.cluster_id());
    Report::with_newest_list(responses.iter().filter_map(Response::report).filter(is_new))
}

impl Cluster {
    /// Examines the members that `newest` lists. Adds the responses of those not queried before.
    async fn collect(endpoints: &Endpoints, newest: Report, responses: &mut Vec<Response>) -> Cluster {
        let cluster_id = newest.cluster_id();
        let listed = newest.members;

        let remaining = listed
            .iter()
            .filter(|member| !responses.iter().any(|response| response.is_from(cluster_id, member)));
        let mut urls: BTreeSet<&str> =
            remaining.flat_map(|member| &member.client_urls).map(String::as_str).collect();
        urls.retain(|url| responses.iter().all(|response| response.url != endpoints.url_of(url)));
        responses.extend(Response::fetch_all(endpoints, urls.into_iter()).await);

        let examinations =
            listed.iter().map(|member| Member::examine(endpoints, member, cluster_id, responses));
        let mut members = join_all(examinations).await;
        members.sort_by(|a, b| a.name.cmp(&b.name));

        // A leader ID of 0 means that the member knows no leader. A learner still follows one that has
        // lost its quorum, so it counts only if no voter responds.
        let views = members
            .iter()
            .filter_map(|member| Some((!member.is_learner, member.report.as_ref().ok()?.status.leader != 0)));
        let has_leader = views.max().is_some_and(|(_, has_leader)| has_leader);
        let state = State::of(has_leader, !members.iter().any(Member::is_voter));
        Cluster { cluster_id, members, listed, headcount: None, state }
    }

    /// Returns whether any voter completes a linearizable read in time.
    async fn confirm(&self, endpoints: &Endpoints) -> bool {
        let reads: FuturesUnordered<_> =
            self.working_voters().map(|report| report.confirm(endpoints)).collect();
        tokio::time::timeout(CALL_TIMEOUT, reads.any(|read| ready(read.is_some()))).await == Ok(true)
    }

    /// Returns the members that responded, each with its report.
    pub fn reports(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.members.iter().filter_map(|member| Some((member, member.report.as_ref().ok()?)))
    }

    pub fn has_leader(&self) -> bool {
        matches!(self.state, State::Confirmed | State::Unconfirmed)
    }

    pub fn is_confirmed(&self) -> bool {
        self.state == State::Confirmed
    }

    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter()).count()
    }

    pub fn responding_voters(&self) -> usize {
        self.reports().filter(|(member, _)| member.is_voter()).count()
    }

    /// Returns the reports of the voters that serve clients and have a leader.
    pub fn working_voters(&self) -> impl Iterator<Item = &Report> {
        let serving = self.reports().filter(|(member, _)| member.is_voter() && !member.is_waiting());
        serving.map(|(_, report)| report).filter(|report| !report.is_cut_off())
    }

    /// Returns whether the confirmed read proves that voters work which this command cannot query.
    pub fn has_hidden_voters(&self) -> bool {
        self.is_confirmed() && self.working_voters().count() < self.quorum()
    }

    /// Returns whether the endpoints lack a leader, but are too few to show that the cluster does.
    pub fn is_inconclusive(&self) -> bool {
        self.state == State::Leaderless && self.headcount.is_some_and(|count| count.omits_majority)
    }

    pub fn has_alarm(&self, kind: AlarmType) -> bool {
        // etcd's form is `memberID:7 alarm:NOSPACE`.
        let field = format!("alarm:{}", kind.as_str_name());
        self.reports().flat_map(|(_, report)| &report.status.errors).any(|error| error.contains(&field))
    }

    pub fn quorum(&self) -> usize {
        majority(self.voters())
    }

    /// Returns how many of the working voters can fail without the loss of the quorum.
    pub fn tolerated_failures(&self) -> usize {
        self.tolerated_among(self.working_voters().collect())
    }

    /// Returns how many of `voters` can fail, so that a quorum remains whose members are all connected to
    /// each other.
    pub fn tolerated_among(&self, mut voters: Vec<&Report>) -> usize {
        loop {
            // Leave out the voter that lacks the most connections, until none lacks any.
            let gaps = |one: &Report| {
                voters
                    .iter()
                    .filter(|other| one.lacks_connection(other) || other.lacks_connection(one))
                    .count()
            };
            let worst = voters.iter().map(|voter| gaps(voter)).enumerate().max_by_key(|(_, gaps)| *gaps);
            let Some((index, 1..)) = worst else { return voters.len().saturating_sub(self.quorum()) };
            voters.remove(index);
        }
    }
}

async fn confirm_splits(endpoints: &Endpoints, responses: &[Response]) -> Vec<Split> {
    splits::confirm(endpoints, responses.iter().filter_map(Response::report).cloned().collect()).await
}

/// Returns the first refusal by a member that has a leader.
async fn find_refusal(endpoints: &Endpoints, responses: &[Response]) -> Option<Failure> {
    for response in responses {
        if let Err(failure) = &response.result
            && failure.is_refusal()
            && health_at(endpoints, &response.address).await.is_some_and(|health| health.has_leader)
        {
            return Some(Failure::failed(failure));
        }
    }
    None
}

impl Headcount {
    fn of(statuses: &[MemberStatus], endpoints: usize) -> Headcount {
        let responding: BTreeSet<u64> = statuses.iter().map(|status| status.member).collect();
        let peers = statuses.iter().flat_map(|status| &status.members).map(|member| member.id).collect();
        let known = responding.union(&peers).count();
        Headcount {
            responding: responding.len(),
            known,
            omits_majority: known.saturating_sub(endpoints) >= majority(known),
        }
    }
}

impl Response {
    async fn fetch_all<'a>(endpoints: &Endpoints, addresses: impl Iterator<Item = &'a str>) -> Vec<Response> {
        let fetch = |address| async move {
            Response {
                address: str::to_owned(address),
                url: endpoints.url_of(address),
                result: Report::fetch(endpoints, address).await,
            }
        };
        join_all(addresses.map(fetch)).await
    }

    fn report(&self) -> Option<&Report> {
        self.result.as_ref().ok()
    }

    fn is_from(&self, cluster_id: u64, member: &etcdserverpb::Member) -> bool {
        self.report()
            .is_some_and(|report| (report.cluster_id(), report.member_id()) == (cluster_id, member.id))
    }

    /// Returns whether the response has no IDs, and comes from a client URL of `member`.
    fn is_advertised_by(&self, endpoints: &Endpoints, member: &etcdserverpb::Member) -> bool {
        self.report().is_none_or(|report| report.cluster_id() == 0) && self.is_at_url_of(endpoints, member)
    }

    fn is_at_url_of(&self, endpoints: &Endpoints, member: &etcdserverpb::Member) -> bool {
        member.client_urls.iter().any(|url| endpoints.url_of(url) == self.url)
    }

    /// Returns the reason why the member waits, from its status or from the failed login.
    fn waiting_reason(&self) -> Option<String> {
        match &self.result {
            Ok(report) => report.waiting.clone(),
            Err(failure) => failure.obstacle()?.waiting_reason().map(str::to_owned),
        }
    }

    /// Returns the entry for [`Overview::waiting`], if the member waits.
    fn waiting(&self, name: Option<&str>) -> Option<(String, String)> {
        let subject = name.map_or_else(|| "the member".to_owned(), |name| format!("member {name}"));
        Some((format!("{subject} at {}", self.address), self.waiting_reason()?))
    }
}

impl Member {
    /// Completes a listed member with its report, or else with the error at its advertised URLs.
    async fn examine(
        endpoints: &Endpoints,
        listed: &etcdserverpb::Member,
        cluster_id: u64,
        responses: &[Response],
    ) -> Member {
        let own = responses.iter().find(|response| response.is_from(cluster_id, listed));
        let advertised = || responses.iter().rfind(|response| response.is_at_url_of(endpoints, listed));
        let response = own.or_else(advertised);
        let reason = response.and_then(Response::waiting_reason);

        let absent = |cause, reason| Err(Absence { cause, reason });
        let report = match (response.map(|response| (&response.address, &response.result)), reason) {
            (None, _) => absent(Cause::Unreachable, "it advertises no client URL".to_owned()),
            (Some((_, Ok(report))), _) if own.is_some() => Ok(report.clone()),
            (Some(_), Some(reason)) => absent(Cause::Waits, reason),
            (Some((url, Ok(_))), None) => {
                absent(Cause::Unreachable, format!("another member responds at its advertised URL {url}"))
            }
            (Some((url, Err(failure))), None) => {
                let tls_problem = endpoints.tls_problem(url).await;
                let cause = match failure.obstacle() {
                    Some(Obstacle::NoLeader) => Cause::LacksLeader,
                    _ if tls_problem.is_some() || failure.is_refusal() => Cause::Refuses,
                    _ => Cause::Unreachable,
                };
                absent(cause, tls_problem.unwrap_or_else(|| failure.to_string()))
            }
        };
        let etcdserverpb::Member { id, name, peer_urls, is_learner, .. } = listed.clone();
        Member { id, name, peer_urls, is_learner, report }
    }

    /// Returns whether the member does not serve clients yet. It may then have no report.
    pub fn is_waiting(&self) -> bool {
        match &self.report {
            Ok(report) => report.waiting.is_some(),
            Err(absence) => absence.cause == Cause::Waits,
        }
    }

    /// An added member votes only once it has started and caught up.
    fn is_voter(&self) -> bool {
        !self.is_learner && !self.name.is_empty()
    }

    /// Returns the name, or the ID of a member without one.
    pub fn label(&self) -> String {
        members::label(self.id, &self.name)
    }
}
