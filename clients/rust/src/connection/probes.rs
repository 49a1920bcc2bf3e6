//! Probes members in the background, to leave a silent one and to find a faster one.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tenure_grpc::tenure_v1::members_client::MembersClient;
use tenure_proto::tenure::v1::{ProbeRequest, ProbeResponse};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::choice::{GAIN_MIN, SURVEY_INTERVAL, faster_member};
use super::clock::Moment;
use super::login::Channel;
use super::pool::{Alternative, FAILURE_MEMORY, Pool, Route};

pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBES_PER_COST: usize = 3;
/// Time until the next survey if the client's member is not ready, as just after an election.
const UNREADY_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a member has no cost.
enum NoCost {
    NotReady,
    Failed,
}

impl Pool {
    /// Accompanies an attempt, and starts a check of its member if that stays silent.
    pub async fn notice_silence(self: &Arc<Pool>, route: Route, sent: Moment, may_wait: bool) -> ! {
        while let Some(due) = self.update_choice(route, |choice| choice.check_due(sent, may_wait))
            && Moment::now() < due
        {
            sleep(due.since(Moment::now())).await;
        }

        if self.round_len() > 1 && self.update_choice(route, |choice| choice.begin_check()) == Some(true) {
            self.spawn(self.clone().check(route));
        }
        pending().await
    }

    /// Records a successful attempt, and starts a survey if one is due.
    pub fn record_success(self: &Arc<Pool>, route: Route, sent: Moment, may_wait: bool) {
        self.mark_served();
        self.inquire(route.generation);

        let now = Moment::now();
        let term = self.pin.term();
        let begins_survey = self.update_choice(route, |choice| {
            choice.record_response(now);
            if may_wait {
                choice.record_wait(now.since(sent));
            } else {
                choice.record_duration(now.since(sent));
            }
            choice.begin_survey(now.since(sent), term, now)
        });

        if begins_survey == Some(true) {
            let pool = self.clone();
            self.spawn(async move {
                let interval = pool.survey(route).await;
                pool.update_choice(route, |choice| choice.end_survey(Moment::now().after(interval), term));
            });
        }
    }

    /// Leaves the member of `route` if it ignores a probe, while another one responds.
    async fn check(self: Arc<Pool>, route: Route) {
        let began = Moment::now();
        let Some(patience) = self.update_choice(route, |choice| choice.patience()) else { return };
        let is_silent =
            || self.update_choice(route, |choice| !choice.has_answered_since(began)) == Some(true);

        let search = async {
            sleep(patience).await;
            if is_silent() { self.first_responder(route).await } else { None }
        };
        let responder = tokio::select! {
            biased;
            Some(_) = self.probe(route, self.channel(self.member(route))) => None,
            responder = search => responder,
        };

        match responder {
            Some(responder) if is_silent() => {
                // If all members are overloaded, each move makes the next one less likely.
                self.update_choice(route, |choice| choice.record_duration(patience));
                self.leave_silent(route, &responder);
            }
            _ => drop(self.update_choice(route, |choice| choice.end_check(Moment::now()))),
        }
    }

    /// Returns the first other address at which a voter of this cluster, or a member of etcd, responds.
    async fn first_responder(&self, route: Route) -> Option<Alternative> {
        let mut probes = FuturesUnordered::new();
        for alternative in self.alternatives(route).await {
            probes.push(async move { (self.probe(route, alternative.channel.clone()).await, alternative) });
        }

        loop {
            match probes.next().await? {
                (Some(Ok(_)), alternative) => return Some(alternative),
                (Some(Err(status)), alternative) if status.code() == Code::Unimplemented => {
                    return Some(alternative);
                }
                _ => {}
            }
        }
    }

    /// Moves to a faster member if there is one. Returns the time until the next survey.
    async fn survey(&self, route: Route) -> Duration {
        if self.round_len() == 1 {
            return SURVEY_INTERVAL;
        }
        let own = self.channel(self.member(route));
        let own_cost = match self.cost(route, &own).await {
            Ok(cost) if cost >= GAIN_MIN => cost,
            Ok(_) | Err(NoCost::Failed) => return SURVEY_INTERVAL,
            Err(NoCost::NotReady) => return UNREADY_INTERVAL,
        };

        let mut others = self.alternatives(route).await;
        let has_skipped = others.iter().any(|other| other.has_failed_recently);
        others.retain(|other| !other.has_failed_recently);
        let costs = join_all(others.iter().map(|other| self.cost(route, &other.channel))).await;
        let is_incomplete = has_skipped || costs.iter().any(|cost| matches!(cost, Err(NoCost::NotReady)));
        let costs: Vec<_> = costs.into_iter().map(Result::ok).collect();

        // The first measurement may only have shown that this process was busy.
        if faster_member(own_cost, &costs).is_some()
            && let Ok(repeated) = self.cost(route, &own).await
            && let Some(index) = faster_member(own_cost.min(repeated), &costs)
        {
            self.prefer(route, &others[index]);
        }
        if is_incomplete { FAILURE_MEMORY } else { SURVEY_INTERVAL }
    }

    /// Measures the round trip to the leader by way of one member.
    async fn cost(&self, route: Route, channel: &Channel) -> Result<Duration, NoCost> {
        let mut least = Duration::MAX;
        for _ in 0..PROBES_PER_COST {
            let sent = Moment::now();
            let Some(Ok(response)) = self.probe(route, channel.clone()).await else {
                return Err(NoCost::Failed);
            };
            if !response.ready {
                return Err(NoCost::NotReady);
            }

            let forwarding = Duration::from_micros(response.leader_round_trip_us.into());
            least = least.min(Moment::now().since(sent) + forwarding);
            if least < GAIN_MIN {
                break;
            }
        }
        Ok(least)
    }

    /// Sends a probe for the cluster of `route`. Returns `None` if no response arrives.
    pub async fn probe(&self, route: Route, channel: Channel) -> Option<Result<ProbeResponse, Status>> {
        let mut client =
            MembersClient::new(channel.anonymous().expecting(self.pin.clone(), route.generation));
        match timeout(PROBE_TIMEOUT, client.probe(ProbeRequest {})).await.ok()? {
            // Only errors of the transport have a source.
            Err(status) if std::error::Error::source(&status).is_some() => None,
            response => {
                let response = response.map(tonic::Response::into_inner);
                Some(response.inspect(|response| self.pin.record_replaced(&response.replaces)))
            }
        }
    }
}
