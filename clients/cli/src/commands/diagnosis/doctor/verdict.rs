//! Decides whether a cluster serves its clients, which is the first line of the report.

use tenure_problems::members::STALL_S;
use tenure_proto::etcdserverpb::AlarmType;

use super::overview::{Cluster, Overview, State};

/// Returns whether the cluster serves, or `None` if the endpoints lead to more than one, or to too
/// few of its members.
pub fn serves(overview: &Overview) -> Option<bool> {
    let is_known = overview.splits.is_empty() && !overview.clusters.iter().any(Cluster::is_inconclusive);
    is_known.then(|| overview.clusters.iter().all(|cluster| outage(cluster).is_none()))
}

/// Returns a line for each cluster.
pub fn describe(overview: &Overview) -> Vec<String> {
    const SPLIT: &str = "the members do not form one cluster, so clients can hold the same lock twice";
    match &overview.clusters[..] {
        [cluster] if overview.splits.is_empty() => vec![format!("the cluster {}", state(cluster))],
        [_] => vec![SPLIT.to_owned()],
        clusters => {
            let each =
                clusters.iter().map(|cluster| format!("cluster {:x} {}", cluster.cluster_id, state(cluster)));
            std::iter::once(SPLIT.to_owned()).chain(each).collect()
        }
    }
}

fn state(cluster: &Cluster) -> String {
    if let Some(reason) = outage(cluster) {
        if cluster.is_inconclusive() {
            return format!("may be down: {reason}; pass all members in --endpoints");
        }
        return format!("does not serve: {reason}");
    }

    let (stalled, responsive): (Vec<_>, Vec<_>) = cluster.working_voters().partition(|report| {
        report.health().is_some_and(|health| health.disk_wait_ms as f64 / 1e3 >= STALL_S)
    });
    let working = responsive.len();
    let limit = if cluster.has_alarm(AlarmType::Nospace) {
        ", but refuses writes that add data"
    } else if !stalled.is_empty() && working < cluster.quorum() && !cluster.has_hidden_voters() {
        ", but writes wait for stalled disks"
    } else {
        ""
    };

    let leader = cluster.reports().find(|(member, report)| report.status.leader == member.id);
    let leader = leader.map(|(member, _)| format!("{} leads, ", member.label())).unwrap_or_default();
    if cluster.has_hidden_voters() {
        let responding = cluster.responding_voters();
        return format!(
            "serves{limit}: {leader}only {responding} of {} voters respond to this command",
            cluster.voters()
        );
    }

    let tolerated = cluster.tolerated_among(responsive);
    format!(
        "serves{limit}: {leader}{working} of {} voters work; failures tolerated: {tolerated}",
        cluster.voters()
    )
}

/// Returns the reason why a cluster does not serve.
pub fn outage(cluster: &Cluster) -> Option<String> {
    let responding = cluster.responding_voters();
    let voters = cluster.voters();
    Some(match (cluster.state, cluster.headcount) {
        (State::Confirmed, _) if cluster.has_alarm(AlarmType::Corrupt) => {
            "the alarm CORRUPT is active".to_owned()
        }
        (State::Confirmed, _) => return None,
        (State::Unconfirmed, _) => "it has a leader, but no member has confirmed a read".to_owned(),
        (State::Replaced, _) => "a recovery has replaced it".to_owned(),
        (State::Starting, _) => "no member serves clients yet".to_owned(),
        (State::Leaderless, Some(count)) => {
            format!(
                "{} of {} members respond at the endpoints, but have no leader",
                count.responding, count.known
            )
        }
        (State::Leaderless, None) if responding >= cluster.quorum() => {
            format!("{responding} of {voters} voters run, but have no leader")
        }
        (State::Leaderless, None) => {
            format!("{responding} of {voters} voters respond, but a quorum needs {}", cluster.quorum())
        }
    })
}
