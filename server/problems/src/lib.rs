//! Decides what needs an operator's attention. The API, the metrics, the command line and the console
//! only show these problems. An election or service that has worked is expected to go on.

pub mod census;
pub mod clocks;
mod codes;
mod elections;
mod forecast;
mod jobs;
mod locks;
pub mod members;
mod memory;
mod misdirected;
pub mod prefixes;
mod refusals;
mod services;

use std::cell::LazyCell;

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::RefusedCandidate;
use tenure_proto::job::Record;
use tenure_proto::tenure::v1;
use tenure_recipes::job::Cluster;

use census::{Census, CensusBuilder};
pub use codes::{Code, Kind, Severity};
use elections::Elections;
pub use forecast::Forecast;
use jobs::Jobs;
use locks::Locks;
pub use misdirected::MisdirectedCalls;
pub use refusals::Refusals;
use services::Services;
use tenure_recipes::layout::{
    ElectionKey, InstanceKey, InternalKey, LockKey, RegistryKey, ServiceKey, Timer,
};
use tenure_recipes::registry::{DEPARTURES_MAX, FAILURES_KEPT, STOP_RETENTION_S, STOPS_MAX};

/// Time after which waiting for a lock, or starting, has taken too long.
const PATIENCE_MS: i64 = 600_000;
/// Time for which a rollout may leave an election without a leader, or a service without its instances.
const ROLLOUT_MS: i64 = 120_000;
/// Time within which failures count as repeated.
pub const REPEAT_WINDOW_MS: i64 = 900_000;
/// Length to which the name of a user is cut.
pub const USER_CHARS_MAX: usize = 128;

/// A problem. The order is that of urgency.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub severity: Severity,
    pub code: Code,
    pub name: String,
    /// What is wrong, as the rest of a sentence that starts with the subject.
    pub predicate: String,
    /// 0 if unknown.
    pub since_unix_ms: i64,
    /// The problem of a host replaces this one for readers who may see hosts.
    pub is_explained: bool,
    /// The dead hosts that have caused it, as a clause for the same readers.
    pub cause: Option<String>,
    /// The caller whose certificate this is about.
    pub user: Option<String>,
    /// With `{}` for the subject's name.
    pub remedy: &'static str,
}

impl Problem {
    pub fn new(code: Code, name: &str, predicate: impl Into<String>) -> Problem {
        let name = name.to_owned();
        let severity = code.severity();
        Problem {
            severity,
            code,
            name,
            predicate: predicate.into(),
            since_unix_ms: 0,
            is_explained: false,
            cause: None,
            user: None,
            remedy: code.remedy(),
        }
    }

    /// Returns the problem of a subject whose latest failures were close together. `times_unix_ms`
    /// is ordered from the oldest.
    pub fn if_repeated(
        code: Code,
        name: &str,
        predicate: &str,
        times_unix_ms: &[i64],
        now_unix_ms: i64,
    ) -> Option<Problem> {
        let first_unix_ms = times_unix_ms[times_unix_ms.len().checked_sub(FAILURES_KEPT)?];
        let predicate = format!(
            "{predicate} at least {FAILURES_KEPT} times within {} minutes",
            REPEAT_WINDOW_MS / 60_000
        );
        let is_recent = now_unix_ms.saturating_sub(first_unix_ms) < REPEAT_WINDOW_MS;
        is_recent.then(|| Problem::new(code, name, predicate).since(first_unix_ms))
    }

    /// Returns the problem of a subject that has not worked since a stop, unless that is recent or a day ago.
    fn if_stopped(
        code: Code,
        name: &str,
        predicate: &str,
        stop_unix_ms: i64,
        now_unix_ms: i64,
    ) -> Option<Problem> {
        let is_due =
            (ROLLOUT_MS..STOP_RETENTION_S * 1_000).contains(&now_unix_ms.saturating_sub(stop_unix_ms));
        is_due.then(|| Problem::new(code, name, predicate).since(stop_unix_ms))
    }

    fn error_if(self, is_error: bool) -> Problem {
        Problem { severity: if is_error { Severity::Error } else { self.severity }, ..self }
    }

    fn since(self, since_unix_ms: i64) -> Problem {
        Problem { since_unix_ms, ..self }
    }

    fn with_remedy(self, remedy: &'static str) -> Problem {
        Problem { remedy, ..self }
    }

    pub fn to_message(&self) -> v1::Problem {
        let Problem { code, name, predicate, .. } = self;
        // A problem of members that is due to none in particular is that of the cluster.
        let kind = if name.is_empty() && code.kind() == Kind::Member { Kind::Cluster } else { code.kind() };
        v1::Problem {
            code: code.as_str().to_owned(),
            severity: self.severity.as_str().to_owned(),
            kind: kind.as_str().to_owned(),
            name: name.clone(),
            message: match kind {
                Kind::Cluster => format!("the cluster {predicate}"),
                _ => format!("{} {name} {predicate}", kind.as_str()),
            },
            remedy: self.remedy.replace("{}", &shell_word(name)),
            since_unix_ms: self.since_unix_ms,
            explained: self.is_explained,
            user: self.user.clone(),
            predicate: predicate.clone(),
            general_remedy: self.remedy.replace("{}", "NAME"),
            alias: String::new(),
        }
    }
}

/// Returns a name as an argument of a command that an operator may paste, or a placeholder if the
/// name could be taken for an option or end its quotes.
pub fn shell_word(name: &str) -> String {
    if name.starts_with('-') || name.contains(|c: char| c.is_control() || "'`\\".contains(c)) {
        return "NAME".to_owned();
    }
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c));
    if is_plain { name.to_owned() } else { format!("'{name}'") }
}

/// Returns the problem of a revision that the next recovery could not exceed with the help of the clock.
pub fn revision_ahead(revision: i64) -> Problem {
    let predicate = format!(
        "has the revision {revision}, which is ahead of the clock, so fencing tokens could repeat after a recovery"
    );
    Problem::new(Code::RevisionAhead, "", predicate)
}

/// Formats a time in the future.
pub fn within(hours: u64) -> String {
    match hours {
        0..2 => "within two hours".to_owned(),
        2..48 => format!("in about {hours} hours"),
        _ => format!("in about {} days", hours / 24),
    }
}

/// An examination in progress. It tolerates keys from different revisions.
pub struct Examination {
    now_unix_ms: i64,
    census: CensusBuilder,
    departures: usize,
    stops: usize,
    /// Prefixes of the names that are not expected to go on.
    temporary: Vec<String>,
    elections: Elections,
    locks: Locks,
    services: Services,
    jobs: Jobs,
}

impl Examination {
    pub fn new(now_unix_ms: i64) -> Examination {
        Examination {
            census: CensusBuilder::default(),
            departures: 0,
            stops: 0,
            temporary: Vec::new(),
            now_unix_ms,
            elections: Elections::default(),
            locks: Locks::default(),
            services: Services::default(),
            jobs: Jobs::default(),
        }
    }

    /// Sets the [`cluster_id`](tenure_recipes::Primitives::cluster_id) of the store.
    pub fn in_cluster(mut self, cluster_id: u64) -> Examination {
        self.elections.cluster_id = cluster_id;
        self.jobs.cluster = Cluster { id: cluster_id, recovered_unix_ms: self.now_unix_ms };
        self
    }

    /// Sets the time at which the cluster was recovered, if that is known.
    pub fn recovered_at(mut self, unix_ms: Option<i64>) -> Examination {
        self.jobs.cluster.recovered_unix_ms = unix_ms.unwrap_or(self.now_unix_ms);
        self
    }

    /// Declares the elections and services with these prefixes temporary, so that their stop is no problem.
    pub fn with_temporary_names(self, temporary: Vec<String>) -> Examination {
        Examination { temporary, ..self }
    }

    /// Examines the next key in key order. `value` is called only where the value matters.
    pub fn add_key(&mut self, key: &[u8], value: impl FnOnce() -> Option<Bytes>) {
        fn with<M: Message + Default>(value: Option<Bytes>, add: impl FnOnce(M)) {
            if let Some(message) = value.and_then(|value| M::decode(value).ok()) {
                add(message);
            }
        }

        let Some(key) = InternalKey::parse(key) else { return };
        let value = LazyCell::new(value);
        let value = || (*value).clone();
        self.census.add(&key, value);

        let now = self.now_unix_ms;
        let Examination { elections, locks, services, jobs, departures, stops, .. } = self;
        match &key {
            InternalKey::Election(name, ElectionKey::Candidate { .. }) => {
                with(value(), |candidate| elections.add_candidate(name, candidate));
            }
            InternalKey::ElectionPolicy(name) if elections.is_in_use(name) => {
                with(value(), |policy| elections.named(name).policy = policy);
            }
            InternalKey::Election(name, ElectionKey::LatestTerm) => {
                with(value(), |term| elections.add_term(name, term))
            }
            InternalKey::Election(
                name,
                ElectionKey::Timer(Timer::Delay | Timer::Settle | Timer::Revocation | Timer::Recovery),
            ) => {
                elections.named(name).is_pausing = true;
            }
            InternalKey::Lock(name, LockKey::Queued { .. }) if !locks.has_waiter(name) => {
                with(value(), |waiter| locks.add_waiter(name, &waiter));
            }
            InternalKey::HostDrain => with(value(), |drain| services.add_host_drain(drain)),
            InternalKey::Departure(..) => {
                *departures += 1;
                with(value(), |record| services.add_departure(&record, now));
            }
            InternalKey::Stop(name) => {
                *stops += 1;
                if let Some(unix_ms) = value().and_then(|value| str::from_utf8(&value).ok()?.parse().ok()) {
                    services.add_stop(name, unix_ms);
                }
            }
            InternalKey::Losses(name) => with(value(), |losses| services.add_losses(name, &losses)),
            InternalKey::Registry(RegistryKey::Instance { kind: InstanceKey::Instance, .. }) => {
                with(value(), |record| services.add_instance(&record, now));
            }
            InternalKey::Registry(RegistryKey::Service { service, kind: ServiceKey::Protection }) => {
                with(value(), |protection| services.add_protection(service, protection));
            }
            InternalKey::ServicePolicy(name) => with(value(), |policy| services.add_policy(name, &policy)),
            InternalKey::JobRunner(name) => with(value(), |runner| jobs.add_runner(name, runner)),
            InternalKey::JobSchedule(name) => with(value(), |stored| jobs.add_schedule(name, stored)),
            _ => {}
        }
    }

    /// Examines a candidate that a member has listed in [`Refusals::persistent`].
    pub fn add_refused_candidate(&mut self, candidate: RefusedCandidate) {
        let refused = &mut self.elections.named(&candidate.election).refused;
        if refused.as_ref().is_none_or(|other| candidate.since_unix_ms < other.since_unix_ms) {
            *refused = Some(candidate);
        }
    }

    /// Examines a job with its latest run, after all keys have been added. Returns whether it is overdue.
    pub fn add_job(&mut self, name: &str, run: Option<&Record>, is_interrupted: bool) -> bool {
        self.jobs.examine(name, run, is_interrupted, self.now_unix_ms)
    }

    /// Returns the jobs that have a schedule, and for which [`Examination::add_job`] has not been called.
    pub fn unexamined_jobs(&self) -> Vec<String> {
        self.jobs.unexamined()
    }

    pub fn census(&self) -> Census {
        self.census.counts()
    }

    /// Returns whether further failures and stops of instances would be remembered.
    pub fn has_room_for_failures(&self) -> bool {
        self.departures < DEPARTURES_MAX && self.stops < STOPS_MAX
    }

    /// Returns the problems, the most urgent first.
    pub fn finish(self) -> Vec<Problem> {
        let mut problems = self.jobs.problems;
        problems.extend(self.elections.problems(self.now_unix_ms));
        problems.extend(self.locks.problems(self.now_unix_ms));
        problems.extend(self.services.problems(self.now_unix_ms));
        problems.retain(|Problem { code, name, .. }| {
            let is_stop = matches!(code, Code::ElectionStopped | Code::ServiceStopped);
            !(is_stop && self.temporary.iter().any(|prefix| name.starts_with(prefix)))
        });
        problems.sort_unstable();
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_job_is_late_half_an_hour_after_its_local_time() {
        // 03:00 in London on 2024-10-26. The next day has 25 hours.
        const TRIGGER_MS: i64 = 1_729_908_000_000;
        let is_late = |settings: &str, minutes: i64| {
            let run = format!(
                r#"{{"slot":1729897200,"period_s":86400,"state":"succeeded","trigger_unix_ms":{TRIGGER_MS}{settings}}}"#
            );
            let mut examination = Examination::new(TRIGGER_MS + (1_440 + minutes) * 60_000);
            examination.add_job("job", Some(&Record::decode("job", run.as_bytes()).unwrap()), false);
            examination.finish().iter().any(|problem| problem.code == Code::JobLate)
        };

        assert_eq!([29, 30].map(|minutes| is_late("", minutes)), [false, true]);
        assert_eq!(
            [89, 90].map(|minutes| is_late(r#","time_zone":"Europe/London""#, minutes)),
            [false, true]
        );
        assert!(!is_late(r#","overdue_after_s":0"#, 90));
    }

    #[test]
    fn resignation_is_a_problem_only_after_a_crash() {
        let count = |failed: bool| {
            let end = v1::election_term::End::Resigned.into();
            let note = "the command exited with code 1".to_owned();
            let term = v1::ElectionTerm { end, note, failed, ..Default::default() };
            let mut examination = Examination::new(0);
            examination.add_key(b"/_tenure/election/db/term/now", || Some(term.encode_to_vec().into()));
            examination.finish().len()
        };
        assert_eq!([false, true].map(count), [0, 1]);
    }

    #[test]
    fn vacancy_with_a_candidate_is_a_problem_only_if_none_is_eligible() {
        let count = |ineligible: bool, required: &[&str]| {
            let candidate = v1::Candidate { ineligible, ..Default::default() };
            let required_labels = required.iter().map(|name| ((*name).to_owned(), String::new())).collect();
            let policy = v1::ElectionPolicy { required_labels, ..Default::default() };
            let mut examination = Examination::new(0);
            let key = b"/_tenure/election/db/candidate/a/0000000000000001";
            examination.add_key(key, || Some(candidate.encode_to_vec().into()));
            examination.add_key(b"/_tenure/elections/db", || Some(policy.encode_to_vec().into()));
            examination.finish().len()
        };
        assert_eq!([count(false, &[]), count(true, &[]), count(false, &["zone"])], [0, 1, 1]);
    }

    #[test]
    fn name_stays_one_argument_of_a_remedy() {
        let words = ["db/main", "a; $(b)", "--force", "a'b", "a`b"].map(shell_word);
        assert_eq!(words, ["db/main", "'a; $(b)'", "NAME", "NAME", "NAME"]);
    }
}
