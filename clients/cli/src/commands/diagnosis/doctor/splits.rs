//! Decides whether the members that respond form one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;

use super::report::Report;
use crate::connection::Endpoints;

/// Time for which a disagreement must last. A former leader steps down, and a change of the
/// membership spreads, within a few election timeouts.
pub const SETTLING_TIME: Duration = Duration::from_secs(5);
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The only kind of split that an election or a change of the membership cannot explain.
pub const DIFFERENT_CLUSTERS: &str = "different-clusters";

/// A sign that the members do not form one cluster.
pub struct Split {
    /// The code of the finding in `tenure doctor`.
    pub code: &'static str,
    pub problem: String,
}

/// Returns the splits among `reports`. If one could be temporary, queries the members again for up
/// to [`SETTLING_TIME`].
pub async fn confirm(endpoints: &Endpoints, mut reports: Vec<Report>) -> Vec<Split> {
    let deadline = Instant::now() + SETTLING_TIME;
    loop {
        let splits = find(&reports);
        if splits.iter().all(|split| split.code == DIFFERENT_CLUSTERS) || Instant::now() >= deadline {
            return splits;
        }

        // A member that no longer responds keeps its report, so that it cannot hide a split.
        tokio::time::sleep(POLL_INTERVAL).await;
        let refresh = async |old: Report| Report::fetch(endpoints, &old.address).await.unwrap_or(old);
        reports = join_all(reports.into_iter().map(refresh)).await;
    }
}

/// Returns the splits that the reports show at this moment.
fn find(reports: &[Report]) -> Vec<Split> {
    // A member with the cluster ID 0 has no cluster yet.
    let mut clusters: BTreeMap<u64, Vec<&Report>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.cluster_id() != 0) {
        clusters.entry(report.cluster_id()).or_default().push(report);
    }

    let mut splits = Vec::new();
    if clusters.len() > 1 {
        let groups = clusters.iter().map(|(id, reports)| format!("{} in cluster {id:x}", addresses(reports)));
        let problem = format!("the endpoints belong to different clusters ({})", join(groups));
        splits.push(Split { code: DIFFERENT_CLUSTERS, problem });
    }

    for reports in clusters.values() {
        splits.extend(duplicate_members(reports));
        splits.extend(different_leaders(reports));
        if let Some(newest) = Report::with_newest_list(reports.iter().copied()) {
            splits.extend(unlisted_members(reports, newest));
            splits.extend(different_lists(reports, newest));
        }
    }
    splits
}

/// Reports each member ID that more than one process uses.
fn duplicate_members(reports: &[&Report]) -> Vec<Split> {
    let mut members: BTreeMap<u64, Vec<&Report>> = BTreeMap::new();
    for report in reports {
        members.entry(report.member_id()).or_default().push(report);
    }

    members.retain(|id, reports| {
        // One process has one start time, and numbers its statuses. A load balancer may have sent the
        // request for the status to another member.
        let own = reports.iter().filter_map(|report| report.health().filter(|health| health.member == *id));
        let start_times: BTreeSet<u64> = own.clone().map(|health| health.started_unix_ms).collect();
        let numbers: BTreeSet<u64> = own.clone().map(|health| health.response_number).collect();
        start_times.len() > 1 || numbers.len() < own.count()
    });

    let splits = members.iter().map(|(id, reports)| Split {
        code: "duplicate-member",
        problem: format!("different processes respond as member {id:x} at {}", addresses(reports)),
    });
    splits.collect()
}

/// Reports members that follow different leaders. The leaders themselves need not have responded.
fn different_leaders(reports: &[&Report]) -> Option<Split> {
    let mut followers: BTreeMap<(u64, u64), Vec<&Report>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.status.leader != 0) {
        followers.entry((report.status.leader, report.status.raft_term)).or_default().push(report);
    }

    let groups = followers
        .iter()
        .map(|((leader, term), reports)| format!("{leader:x} in term {term} at {}", addresses(reports)));
    (followers.len() > 1).then(|| Split {
        code: "different-leaders",
        problem: format!("the members report different leaders ({})", join(groups)),
    })
}

/// Reports the members, voters or learners, that the newest member list lacks.
fn unlisted_members(reports: &[&Report], newest: &Report) -> Option<Split> {
    let is_listed = |report: &Report| newest.members.iter().any(|member| member.id == report.member_id());
    let unlisted: Vec<&Report> = reports.iter().copied().filter(|report| !is_listed(report)).collect();

    (!unlisted.is_empty()).then(|| Split {
        code: "member-unlisted",
        problem: format!(
            "the member list of {} lacks the members that respond at {} with the same cluster ID",
            newest.address,
            addresses(&unlisted)
        ),
    })
}

/// Reports the members whose list differs from the newest one although they cannot be lagging: they
/// have applied as many entries, or they lead.
fn different_lists(reports: &[&Report], newest: &Report) -> Option<Split> {
    let list = |report: &Report| -> BTreeSet<(u64, bool)> {
        report.members.iter().map(|member| (member.id, member.is_learner)).collect()
    };
    let contradicts = |report: &&Report| {
        let is_current = report.status.raft_applied_index >= newest.status.raft_applied_index
            || report.status.leader == report.member_id();
        let has_list = !report.members.is_empty() && report.waiting.is_none();
        is_current && has_list && list(report) != list(newest)
    };
    let differing: Vec<&Report> = reports.iter().copied().filter(contradicts).collect();

    (!differing.is_empty()).then(|| Split {
        code: "different-member-lists",
        problem: format!(
            "the member list at {} differs from that of {}",
            addresses(&differing),
            newest.address
        ),
    })
}

fn addresses(reports: &[&Report]) -> String {
    reports.iter().map(|report| report.address.as_str()).collect::<Vec<_>>().join(" and ")
}

fn join(groups: impl Iterator<Item = String>) -> String {
    groups.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::MemberStatus;

    use super::*;

    fn codes(reports: &[Report]) -> Vec<&'static str> {
        find(reports).iter().map(|split| split.code).collect()
    }

    #[test]
    fn cluster_id_0_is_not_another_cluster() {
        let in_cluster = |id: u64| {
            let mut report = Report::example(2, 1, &[1, 2]);
            report.status.header.as_mut().unwrap().cluster_id = id;
            report
        };

        assert!(codes(&[Report::example(1, 1, &[1, 2]), in_cluster(0), in_cluster(0)]).is_empty());
        assert_eq!(codes(&[Report::example(1, 1, &[1, 2]), in_cluster(9)]), ["different-clusters"]);
    }

    #[test]
    fn forced_member_beside_its_old_cluster_is_a_split() {
        let with_forced_at = |applied: u64| {
            let mut forced = Report::example(1, 1, &[1]);
            forced.status.raft_applied_index = applied;
            codes(&[forced, Report::example(2, 2, &[1, 2, 3]), Report::example(3, 2, &[1, 2, 3])])
        };

        assert_eq!(with_forced_at(500), ["different-leaders", "member-unlisted", "different-member-lists"]);
        assert_eq!(with_forced_at(5), ["different-leaders", "different-member-lists"]);
    }

    #[test]
    fn learner_must_be_listed_and_follow_the_same_leader() {
        let with_learner =
            |id: u64, leader: u64| codes(&[Report::example(1, 1, &[1, 2]), Report::example(id, leader, &[])]);

        assert!(with_learner(2, 1).is_empty());
        assert!(with_learner(2, 0).is_empty());
        assert_eq!(with_learner(3, 1), ["member-unlisted"]);
        assert_eq!(with_learner(2, 7), ["different-leaders"]);
    }

    #[test]
    fn older_member_list_is_a_split_only_without_lag() {
        let with_lag = |lag: u64| {
            let mut follower = Report::example(2, 1, &[1, 2]);
            follower.status.raft_applied_index -= lag;
            codes(&[follower, Report::example(1, 1, &[1, 2, 3])])
        };

        assert!(with_lag(1).is_empty());
        assert_eq!(with_lag(0), ["different-member-lists"]);
    }

    #[test]
    fn member_may_have_two_addresses_but_not_two_processes() {
        let responding = |member: u64, started_unix_ms: u64, response_number: u64| {
            let health = MemberStatus { member, started_unix_ms, response_number, ..Default::default() };
            Report { health: Ok(health), ..Report::example(1, 1, &[1]) }
        };
        let beside_first = |second: Report| codes(&[responding(1, 10_000, 1), second]);

        assert!(beside_first(responding(1, 10_000, 2)).is_empty());
        assert!(beside_first(responding(2, 20_000, 1)).is_empty());
        assert_eq!(beside_first(responding(1, 10_500, 2)), ["duplicate-member"]);
        assert_eq!(beside_first(responding(1, 10_000, 1)), ["duplicate-member"]);
    }
}
