//! Decides whether a cluster serves its clients, which is the first line of the report.

use tenure_proto::etcdserverpb::AlarmType;
use tenure_recipes::problems::members::STALL_S;

use super::survey::{Overview, Survey};

/// Returns whether the cluster serves, or `None` if the endpoints lead to more than one, or to too
/// few of its members.
pub fn serves(overview: &Overview) -> Option<bool> {
    let is_known = overview.splits.is_empty() && !overview.clusters.iter().any(Survey::is_inconclusive);
    is_known.then(|| overview.clusters.iter().all(|survey| outage(survey).is_none()))
}

/// Returns a line for each cluster.
pub fn describe(overview: &Overview) -> Vec<String> {
    const SPLIT: &str = "the members do not form one cluster, so clients can hold the same lock twice";
    match &overview.clusters[..] {
        [survey] if overview.splits.is_empty() => vec![format!("the cluster {}", state(survey))],
        [_] => vec![SPLIT.to_owned()],
        surveys => {
            let each =
                surveys.iter().map(|survey| format!("cluster {:x} {}", survey.cluster_id, state(survey)));
            std::iter::once(SPLIT.to_owned()).chain(each).collect()
        }
    }
}

fn state(survey: &Survey) -> String {
    if let Some(reason) = outage(survey) {
        if survey.is_inconclusive() {
            return format!("may be down: {reason}; pass all members in --endpoints");
        }
        return format!("does not serve: {reason}");
    }

    let (stalled, responsive): (Vec<_>, Vec<_>) = survey
        .working_voters()
        .partition(|report| report.metric("tenure_disk_write_wait_seconds") >= Some(STALL_S));
    let working = responsive.len();
    let limit = if survey.has_alarm(AlarmType::Nospace) {
        ", but refuses writes that add data"
    } else if !stalled.is_empty() && working < survey.quorum() && !survey.has_hidden_voters() {
        ", but writes wait for stalled disks"
    } else {
        ""
    };

    let leader = survey.reports().find(|(member, report)| report.status.leader == member.id);
    let leader = leader.map(|(member, _)| format!("{} leads, ", member.label())).unwrap_or_default();
    if survey.has_hidden_voters() {
        let responding = survey.responding_voters();
        return format!(
            "serves{limit}: {leader}only {responding} of {} voters respond to this command",
            survey.voters()
        );
    }

    let tolerated = survey.tolerated_among(responsive);
    format!(
        "serves{limit}: {leader}{working} of {} voters work; failures tolerated: {tolerated}",
        survey.voters()
    )
}

/// Returns the reason why a cluster does not serve.
pub fn outage(survey: &Survey) -> Option<String> {
    if survey.is_confirmed {
        return survey.has_alarm(AlarmType::Corrupt).then(|| "the alarm CORRUPT is active".to_owned());
    }

    let responding = survey.responding_voters();
    let voters = survey.voters();
    Some(match survey.headcount {
        _ if survey.is_replaced => "a recovery has replaced it".to_owned(),
        _ if survey.has_leader => "it has a leader, but no member has confirmed a read".to_owned(),
        _ if survey.is_starting => "no member serves clients yet".to_owned(),
        Some(count) => {
            format!(
                "{} of {} members respond at the endpoints, but have no leader",
                count.responding, count.known
            )
        }
        None if responding >= survey.quorum() => {
            format!("{responding} of {voters} voters run, but have no leader")
        }
        None => format!("{responding} of {voters} voters respond, but a quorum needs {}", survey.quorum()),
    })
}
