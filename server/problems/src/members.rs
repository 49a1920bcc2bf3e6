//! The rules for the members and the cluster.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::etcdserverpb::{AlarmMember, AlarmType};
use tenure_proto::internal::certificate_expiry::Owner;
use tenure_proto::internal::{CertificateExpiry, DiskSpace, MemberFacts};
use tenure_proto::tenure::v1::ProblemLimits;

use super::{Code, Problem, REPEAT_WINDOW_MS, memory, within};

pub(crate) const QUOTA_WARNING_PERCENT: f64 = 80.0;
pub(crate) const QUOTA_ERROR_PERCENT: f64 = 95.0;
/// Free space above this fraction of a file system is never reported. It is twice the share that
/// scheduled backups leave.
const DISK_FREE_DIVISOR: u64 = 5;
/// Even while space is reclaimed, a store stays below this multiple of its data, plus the constant.
const FILES_FACTOR: u64 = 3;
const FILES_BYTES: u64 = 1 << 30;
/// Time for which a pending write must have waited to count as stalled, in seconds.
pub const STALL_S: f64 = 2.0;
/// Remaining validity below which a certificate is an error, in seconds.
const VALIDITY_ERROR_S: f64 = 3.0 * 86_400.0;

const ROTATE_CA: &str = "replace the CA, in a bundle with `tenure secure --rotate-ca trust`, then `issue` and \
    `retire`; see \"Rotate the CA\" in docs/operations/production.md";

const WAIT_FOR_COPY: &str =
    "let it copy the data, which a restart would begin anew; its log and its /readyz say what it waits for";

/// The limits, unless a request has its own.
pub const LIMITS: ProblemLimits = ProblemLimits {
    max_lag: 5_000,
    max_fsync_us: 100_000,
    min_disk_space: 10 << 30,
    max_backup_age_s: 26 * 3_600,
    min_validity_s: 720 * 3_600,
};

/// A listed member, and what is known about it.
#[derive(Default)]
pub struct Member {
    pub id: u64,
    /// Empty until it has started once.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// Its applied index, which must be read at about the same time as those of the others.
    pub applied: Option<u64>,
    pub has_sent_facts: bool,
    /// The defaults cause no problem.
    pub facts: MemberFacts,
}

/// The codes that [`examine`] decides.
pub const CODES: [Code; 19] = [
    Code::Corrupt,
    Code::NoSpace,
    Code::LowSpace,
    Code::LowMemory,
    Code::SmallMember,
    Code::SharedNode,
    Code::EvenVoters,
    Code::MixedVersions,
    Code::OldBackup,
    Code::StaleInitialCluster,
    Code::MemberUnstarted,
    Code::MemberLagging,
    Code::ForeignCluster,
    Code::StalePeerUrls,
    Code::SlowDisk,
    Code::LowDiskSpace,
    Code::UnreclaimedSpace,
    Code::CertificateExpiry,
    Code::LegacyLogin,
];

/// Returns the problems of a cluster, the most urgent first.
pub fn examine(
    members: &[Member],
    alarms: &[AlarmMember],
    limits: &ProblemLimits,
    now_s: f64,
) -> Vec<Problem> {
    let mut problems = Vec::from_iter(alarms.iter().filter_map(|alarm| of_alarm(alarm, members)));
    let (low_space, low_memory) = (low_space(members), memory::low_memory(members));
    if low_memory.is_some() && low_space.is_none() {
        let alarms = problems.iter_mut().filter(|problem| problem.code == Code::NoSpace);
        alarms.for_each(|alarm| alarm.remedy = Code::LowMemory.remedy());
    }
    problems.extend(low_space.into_iter().chain(low_memory));
    problems.extend(shared_nodes(members));
    problems.extend(even_voters(members));
    problems.extend(mixed_versions(members));
    problems.extend(old_backup(members, limits.max_backup_age_s as f64, now_s));
    problems.extend(stale_initial_cluster(members));

    let applied_max = members.iter().filter_map(|member| member.applied).max().unwrap_or(0);
    for member in members {
        let is_called = members.iter().any(|other| other.facts.connected.contains(&member.id));
        problems.extend(member.progress(is_called, applied_max, limits.max_lag));
        problems.extend(member.own_problems(limits, now_s));
    }
    problems.sort();
    problems.dedup();
    problems
}

/// Returns the codes of the problems that follow from one member's facts alone, at the default limits.
pub fn own_codes(facts: MemberFacts, now_s: f64) -> Vec<String> {
    let member = Member { facts, ..Member::default() };
    let codes: BTreeSet<Code> = member.own_problems(&LIMITS, now_s).map(|problem| problem.code).collect();
    codes.into_iter().map(|code| code.as_str().to_owned()).collect()
}

/// Returns a member's name, or its ID if it has never started.
pub fn label(id: u64, name: &str) -> String {
    if name.is_empty() { format!("{id:x}") } else { name.to_owned() }
}

/// Describes the facts that members have left out, for which [`examine`] has skipped rules.
pub fn describe_missing(members: &[Member]) -> impl Iterator<Item = String> {
    let lacking = members.iter().filter(|member| member.facts.lacks_a_disk);
    lacking.map(|member| format!("{} cannot read the free space of its disk", member.label()))
}

/// Returns the bytes that count against a member's quota for good, and the quota, if it has one.
pub fn quota_use(facts: &MemberFacts) -> Option<(u64, u64)> {
    // History that the member compacts when it is full cannot exhaust the quota.
    let used = if facts.compacts_when_full { facts.live_bytes } else { facts.data_bytes };
    (facts.quota_bytes > 0).then_some((used, facts.quota_bytes))
}

fn of_alarm(alarm: &AlarmMember, members: &[Member]) -> Option<Problem> {
    let name = members.iter().find(|member| member.id == alarm.member_id).map_or("", |member| &member.name);
    Some(match alarm.alarm() {
        AlarmType::Nospace => Problem::new(Code::NoSpace, "", "refuses writes that add data (alarm NOSPACE)"),
        AlarmType::Corrupt => Problem::new(
            Code::Corrupt,
            &label(alarm.member_id, name),
            "has data that differs from that of the others (alarm CORRUPT)",
        ),
        AlarmType::None => return None,
    })
}

fn low_space(members: &[Member]) -> Option<Problem> {
    // The size is the same on all members, but their quotas can differ.
    let uses = members.iter().filter_map(|member| Some((member, quota_use(&member.facts)?)));
    let (member, (used, quota)) = uses.min_by_key(|(_, (_, quota))| *quota)?;
    let percent = (100.0 * used as f64 / quota as f64).floor();

    let predicate = format!(
        "uses {percent} % of the quota of member {} ({}); current values use {}",
        member.label(),
        size(quota),
        size(member.facts.live_bytes)
    );
    let problem = Problem::new(Code::LowSpace, "", predicate).error_if(percent >= QUOTA_ERROR_PERCENT);
    (percent >= QUOTA_WARNING_PERCENT).then_some(problem)
}

fn shared_nodes(members: &[Member]) -> impl Iterator<Item = Problem> {
    let mut voters_by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for voter in members.iter().filter(|member| !member.is_learner && !member.facts.node_name.is_empty()) {
        voters_by_node.entry(&voter.facts.node_name).or_default().push(voter.label());
    }

    voters_by_node.into_iter().filter(|(_, names)| names.len() > 1).map(|(node, mut names)| {
        names.sort_unstable();
        let predicate =
            format!("has the voters {} on one node, {node}, so they can fail together", names.join(", "));
        Problem::new(Code::SharedNode, "", predicate)
    })
}

/// A member that has not started is part of a change that is still in progress.
fn even_voters(members: &[Member]) -> Option<Problem> {
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let odd = voters.len().checked_sub(1)?;
    let predicate = format!("has {} voters, which tolerate no more failures than {odd} would", voters.len());
    let is_even = odd % 2 == 1 && voters.iter().all(|voter| !voter.name.is_empty());
    is_even.then(|| Problem::new(Code::EvenVoters, "", predicate))
}

fn mixed_versions(members: &[Member]) -> Option<Problem> {
    // Builds with the same version number can still support different feature levels.
    let mut names_by_version: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.has_sent_facts) {
        let version = format!("{} (feature level {})", member.facts.version, member.facts.level_supported);
        names_by_version.entry(version).or_default().push(member.label());
    }

    let groups: Vec<_> = names_by_version
        .iter()
        .map(|(version, names)| format!("{version} on {}", names.join(", ")))
        .collect();
    let predicate = format!("runs different versions: {}", groups.join("; "));
    (groups.len() > 1).then(|| Problem::new(Code::MixedVersions, "", predicate))
}

/// Reports that no member has sent a backup for longer than `age_max_s`. A member forgets its backups
/// at a restart, so its start counts as one. Reports nothing if the facts of any member are missing,
/// because that one may have sent a backup.
fn old_backup(members: &[Member], age_max_s: f64, now_s: f64) -> Option<Problem> {
    let possible_s = |Member { has_sent_facts, facts, .. }: &Member| {
        has_sent_facts.then_some(facts.last_backup_s.max(facts.started_s))
    };
    let all_s: Vec<f64> = members.iter().map(possible_s).collect::<Option<_>>()?;
    let age_s = now_s - all_s.into_iter().reduce(f64::max)?;

    let predicate = format!("has had no backup stored for {:.0} hours", age_s / 3_600.0);
    (age_max_s > 0.0 && age_s > age_max_s).then(|| Problem::new(Code::OldBackup, "", predicate))
}

/// Beside stale peer URLs, the cluster's own list may be the wrong one.
fn stale_initial_cluster(members: &[Member]) -> Option<Problem> {
    let stale = members.iter().filter(|member| member.facts.has_stale_initial_cluster);
    let names: Vec<String> = stale.map(Member::label).collect();
    if names.is_empty() || members.iter().any(|member| member.facts.has_stale_peer_urls) {
        return None;
    }

    let entries =
        members.iter().flat_map(|one| one.peer_urls.iter().map(|url| format!("{}={url}", one.label())));
    let predicate = format!(
        "has the members {}, unlike the --initial-cluster of {}, so a restore or a lost disk could give an \
         incomplete or empty cluster",
        entries.collect::<Vec<_>>().join(","),
        names.join(", ")
    );
    Some(Problem::new(Code::StaleInitialCluster, "", predicate))
}

impl Member {
    fn label(&self) -> String {
        label(self.id, &self.name)
    }

    fn problem(&self, code: Code, predicate: impl Into<String>) -> Problem {
        Problem::new(code, &self.label(), predicate)
    }

    fn own_problems(&self, limits: &ProblemLimits, now_s: f64) -> impl Iterator<Item = Problem> {
        let single = [
            self.stale_peer_urls(),
            self.foreign_cluster(),
            self.slow_disk(limits.max_fsync_us as f64 / 1e6),
            self.unreclaimed_space(),
            memory::small_member(&self.label(), &self.facts),
            self.legacy_login(now_s),
        ];
        let certificates = self.expiring_certificates(limits.min_validity_s as f64, now_s);
        single.into_iter().flatten().chain(self.full_disks(limits.min_disk_space)).chain(certificates)
    }

    /// `is_called` says that another member is connected to this one.
    fn progress(&self, is_called: bool, applied_max: u64, lag_max: u64) -> Option<Problem> {
        // A member publishes its name only once it has copied the data.
        if self.name.is_empty() && (is_called || self.applied.is_some()) {
            let problem = self.problem(Code::MemberUnstarted, "is running, but has not caught up yet");
            return Some(problem.with_remedy(WAIT_FOR_COPY));
        }
        if self.name.is_empty() {
            return Some(self.problem(Code::MemberUnstarted, "was added but has never started"));
        }

        // A member that is cut off does not know how much has been committed.
        let lag = self.applied.map_or(0, |applied| applied_max - applied).max(self.facts.unapplied);
        (lag > lag_max).then(|| self.problem(Code::MemberLagging, format!("is {lag} log entries behind")))
    }

    fn stale_peer_urls(&self) -> Option<Problem> {
        let urls = self.peer_urls.join(",");
        let predicate = format!("is called at {urls}, which is not its --initial-advertise-peer-urls");
        self.facts.has_stale_peer_urls.then(|| self.problem(Code::StalePeerUrls, predicate))
    }

    fn foreign_cluster(&self) -> Option<Problem> {
        let caller = match (self.facts.is_called_by_predecessor, self.facts.is_called_by_other_cluster) {
            (true, _) => "the cluster from which this one was recovered",
            (false, true) => "another cluster",
            (false, false) => return None,
        };
        let predicate = format!("has just been called by {caller}, so both may grant the same locks");
        Some(self.problem(Code::ForeignCluster, predicate))
    }

    fn slow_disk(&self, fsync_max_s: f64) -> Option<Problem> {
        let waited_s = self.facts.disk_wait_s;
        if waited_s >= STALL_S {
            let predicate = format!("has been waiting for its disk for {waited_s:.0} s");
            return Some(self.problem(Code::SlowDisk, predicate).error_if(true));
        }

        let average_s = self.facts.fsync_s;
        let predicate = format!("has a slow disk: an fsync takes {:.1} ms on average", average_s * 1e3);
        (average_s > fsync_max_s).then(|| self.problem(Code::SlowDisk, predicate))
    }

    /// A disk is low below both `bytes_min` and its share, and in error below a quarter of that.
    fn full_disks(&self, bytes_min: u64) -> impl Iterator<Item = Problem> {
        self.facts.disks.iter().filter_map(move |disk| {
            let DiskSpace { ref directory, free_bytes: free, capacity_bytes: capacity } = *disk;
            let limit = (capacity / DISK_FREE_DIVISOR).min(bytes_min);
            let predicate = format!("has {} of {} left on its {directory} disk", size(free), size(capacity));
            (free < limit).then(|| self.problem(Code::LowDiskSpace, predicate).error_if(free < limit / 4))
        })
    }

    fn unreclaimed_space(&self) -> Option<Problem> {
        let files = self.facts.store_file_bytes;
        let data = self.facts.data_bytes;
        let is_failing = self.facts.is_reclaim_failing;

        let cause = if is_failing { ", and needs room for a copy to reclaim the rest" } else { "" };
        let predicate = format!("uses {} of disk for {} of data{cause}", size(files), size(data));
        (is_failing || files > data.saturating_mul(FILES_FACTOR).saturating_add(FILES_BYTES))
            .then(|| self.problem(Code::UnreclaimedSpace, predicate))
    }

    fn legacy_login(&self, now_s: f64) -> Option<Problem> {
        let refusal_s = self.facts.last_legacy_refusal_s;
        let predicate = "has refused a Patroni before 4.1.1, which lists members and renews its lease without \
                         a valid login, so that it cannot start or loses its primary";
        let is_recent = refusal_s > 0.0 && (now_s - refusal_s) * 1e3 < REPEAT_WINDOW_MS as f64;
        is_recent.then(|| self.problem(Code::LegacyLogin, predicate))
    }

    fn expiring_certificates(&self, validity_min_s: f64, now_s: f64) -> impl Iterator<Item = Problem> {
        self.facts.certificates.iter().filter_map(move |CertificateExpiry { owner, expiry_s }| {
            let remaining_s = *expiry_s as f64 - now_s;
            let state = match remaining_s {
                ..0.0 => "has expired".to_owned(),
                _ => format!("expires {}", within(remaining_s as u64 / 3_600)),
            };

            let about = |subject: String| {
                let problem =
                    self.problem(Code::CertificateExpiry, format!("{subject} certificate that {state}"));
                problem.error_if(remaining_s < VALIDITY_ERROR_S)
            };
            let problem = match owner.as_ref()? {
                Owner::Member(port) => about(format!("has a {port}")),
                Owner::Ca(port) => about(format!("has a {port} CA")).with_remedy(ROTATE_CA),
                Owner::Caller(user) => Problem {
                    user: Some(user.clone()),
                    ..about(format!("is called by the user {user:?} with a"))
                },
            };
            (remaining_s < validity_min_s).then_some(problem)
        })
    }
}

/// Formats a number of bytes, with at most one decimal below 100 MiB.
pub fn size(bytes: u64) -> String {
    let kib = bytes as f64 / 1_024.0;
    match kib / 1_024.0 {
        ..1.0 => format!("{kib:.1} KiB"),
        mib @ ..100.0 => format!("{} MiB", (mib * 10.0).round() / 10.0),
        mib => format!("{mib:.0} MiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Severity;
    use super::*;

    #[test]
    fn small_sizes_keep_a_decimal() {
        let texts = [1_536, 1_400 << 10, 8 << 20, 462_300 << 10].map(size);
        assert_eq!(texts, ["1.5 KiB", "1.4 MiB", "8 MiB", "451 MiB"]);
    }

    fn member(facts: MemberFacts) -> Member {
        Member { name: "m1".to_owned(), has_sent_facts: true, facts, ..Member::default() }
    }

    fn severities(facts: MemberFacts) -> Vec<Severity> {
        let problems = examine(&[member(facts)], &[], &LIMITS, 0.0);
        assert!(problems.iter().all(|problem| CODES.contains(&problem.code)));
        problems.iter().map(|problem| problem.severity).collect()
    }

    #[test]
    fn disk_is_reported_only_if_both_share_and_size_are_low() {
        let severity = |free_mib: u64, capacity_mib: u64| {
            let disk = DiskSpace {
                directory: "log".to_owned(),
                free_bytes: free_mib << 20,
                capacity_bytes: capacity_mib << 20,
            };
            severities(MemberFacts { disks: vec![disk], ..Default::default() }).pop()
        };

        let expected = [None, Some(Severity::Warning), Some(Severity::Error)];
        assert_eq!([40, 39, 9].map(|mib| severity(mib, 200)), expected);
        assert_eq!([50_000, 10_000, 2_000].map(|mib| severity(mib, 500_000)), expected);
    }

    #[test]
    fn history_does_not_count_if_the_member_compacts_when_full() {
        let count = |live_bytes, compacts_when_full| {
            let facts = MemberFacts { data_bytes: 88, quota_bytes: 100, ..Default::default() };
            severities(MemberFacts { live_bytes, compacts_when_full, ..facts }).len()
        };
        assert_eq!([count(10, false), count(10, true), count(85, true)], [1, 0, 1]);
    }

    #[test]
    fn files_are_reported_beyond_the_peak_or_if_reclaiming_fails() {
        let count = |files_gib: u64, is_reclaim_failing| {
            let facts = MemberFacts { data_bytes: 1 << 30, ..Default::default() };
            severities(MemberFacts { store_file_bytes: files_gib << 30, is_reclaim_failing, ..facts }).len()
        };
        assert_eq!([count(4, false), count(5, false), count(2, true)], [0, 1, 1]);
    }

    #[test]
    fn disk_is_slow_if_its_recent_fsyncs_are() {
        let count = |fsync_s| severities(MemberFacts { fsync_s, ..Default::default() }).len();
        assert_eq!([count(0.01), count(0.2)], [0, 1]);
    }

    #[test]
    fn refusal_of_an_older_patroni_is_reported_for_15_minutes() {
        let member = member(MemberFacts { last_legacy_refusal_s: 1_000.0, ..Default::default() });
        assert_eq!([1_899.0, 1_900.0].map(|now_s| member.legacy_login(now_s).is_some()), [true, false]);
    }

    #[test]
    fn added_member_does_not_make_the_number_of_voters_even() {
        let codes = |names: [&str; 4]| {
            let members = names.map(|name| Member { name: name.to_owned(), ..Member::default() });
            Vec::from_iter(examine(&members, &[], &LIMITS, 0.0).iter().map(|problem| problem.code))
        };
        assert_eq!(codes(["a", "b", "c", ""]), [Code::MemberUnstarted]);
        assert_eq!(codes(["a", "b", "c", "d"]), [Code::EvenVoters]);
    }

    #[test]
    fn member_that_copies_the_data_is_not_to_be_emptied() {
        let advises_emptying = |applied: Option<u64>, connected: &[u64]| {
            let members = [
                member(MemberFacts { connected: connected.to_vec(), ..Default::default() }),
                Member { id: 0xb, applied, ..Member::default() },
            ];
            examine(&members, &[], &LIMITS, 0.0)[0].remedy.contains("empty data directory")
        };
        assert!(advises_emptying(None, &[]));
        assert!(!advises_emptying(Some(0), &[]) && !advises_emptying(None, &[0xb]));
    }

    #[test]
    fn lag_counts_what_others_have_applied_and_what_the_member_knows() {
        let count = |applied: Option<u64>, unapplied: u64| {
            let members = [
                Member { applied: Some(6_000), is_learner: true, ..member(MemberFacts::default()) },
                Member { applied, ..member(MemberFacts { unapplied, ..Default::default() }) },
            ];
            examine(&members, &[], &LIMITS, 0.0).len()
        };
        assert_eq!([count(Some(1_000), 5_000), count(None, 0)], [0, 0]);
        assert_eq!([count(Some(999), 0), count(Some(6_000), 5_001)], [1, 1]);
    }

    #[test]
    fn only_an_expiring_ca_is_to_be_rotated() {
        let advises_rotation = |owner: fn(String) -> Owner| {
            let certificates = vec![CertificateExpiry { expiry_s: 9, owner: Some(owner("peer".to_owned())) }];
            let member = member(MemberFacts { certificates, ..Default::default() });
            examine(&[member], &[], &LIMITS, 0.0)[0].remedy.contains("--rotate-ca")
        };
        assert!(!advises_rotation(Owner::Member) && advises_rotation(Owner::Ca));
    }

    #[test]
    fn member_without_facts_may_have_sent_a_backup() {
        let codes = |has_sent_facts| {
            let other = Member { has_sent_facts, is_learner: true, ..member(MemberFacts::default()) };
            let problems = examine(&[member(MemberFacts::default()), other], &[], &LIMITS, 1e9);
            Vec::from_iter(problems.iter().map(|problem| problem.code))
        };
        assert_eq!([codes(true), codes(false)], [vec![Code::OldBackup], vec![]]);
    }
}
