//! Decides what needs an operator's attention. The API, the metrics, `tenure doctor` and the console
//! all show these problems. What was stopped on purpose is not one.

mod codes;
mod forecast;
mod grants;
mod services;

use bytes::Bytes;
use prost::Message;
use tenure_proto::tenure::v1;

use crate::job::Record;
use crate::key::Root;
pub use codes::{Code, Kind, Severity};
pub use forecast::Forecast;
use grants::Grants;
use services::Services;

/// Time for which the loss of an instance is remembered, in seconds.
pub(crate) const LOSS_RETENTION_S: i64 = 7 * 86_400;
/// Time after which waiting for a lock, or starting, has taken too long.
const PATIENCE_MS: i64 = 600_000;

/// A problem. The order is that of urgency.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub code: Code,
    pub name: String,
    /// What is wrong, as the rest of a sentence that starts with the subject.
    pub predicate: String,
    /// 0 if unknown.
    pub since_unix_ms: i64,
    /// The problem of a host replaces this one for readers who may see hosts.
    pub is_explained: bool,
}

impl Problem {
    pub fn new(code: Code, name: &str, predicate: impl Into<String>) -> Problem {
        let name = name.to_owned();
        Problem { code, name, predicate: predicate.into(), since_unix_ms: 0, is_explained: false }
    }

    fn since(self, since_unix_ms: i64) -> Problem {
        Problem { since_unix_ms, ..self }
    }

    pub fn to_message(&self) -> v1::Problem {
        let Problem { code, name, predicate, .. } = self;
        let kind = code.kind().as_str();
        v1::Problem {
            code: code.as_str().to_owned(),
            severity: code.severity().as_str().to_owned(),
            kind: kind.to_owned(),
            name: name.clone(),
            message: match code.kind() {
                Kind::Cluster => format!("the cluster {predicate}"),
                _ => format!("{kind} {name} {predicate}"),
            },
            remedy: code.remedy().replace("{}", &shell_word(name)),
            since_unix_ms: self.since_unix_ms,
        }
    }
}

/// Returns a name as an argument of a command that an operator may paste, or a placeholder if the
/// name could be taken for an option or end its quotes.
fn shell_word(name: &str) -> String {
    if name.starts_with('-') || name.contains(|c: char| c.is_control() || "'`\\".contains(c)) {
        return "NAME".to_owned();
    }
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c));
    if is_plain { name.to_owned() } else { format!("'{name}'") }
}

/// An examination in progress. It tolerates keys from different revisions.
pub struct Survey {
    root: Root,
    now_unix_ms: i64,
    grants: Grants,
    services: Services,
    jobs: Vec<Problem>,
}

impl Survey {
    /// The first segments of the keys that [`Survey::add_key`] needs, in the order that it needs.
    pub const SECTIONS: [&str; 6] = ["election", "hosts", "lock", "losses", "registry", "services"];

    pub fn new(root: Root, now_unix_ms: i64) -> Survey {
        Survey {
            root,
            now_unix_ms,
            grants: Grants::default(),
            services: Services::default(),
            jobs: Vec::new(),
        }
    }

    /// Examines the next key in key order. `value` is called only where the value matters.
    pub fn add_key(&mut self, key: &[u8], value: impl FnOnce() -> Option<Bytes>) {
        fn with<M: Message + Default>(value: Option<Bytes>, add: impl FnOnce(M)) {
            if let Some(message) = value.and_then(|value| M::decode(value).ok()) {
                add(message);
            }
        }

        let Some(segments) = self.root.segments(key) else { return };
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let now = self.now_unix_ms;
        let Survey { grants, services, .. } = self;
        match segments[..] {
            ["election", name, "candidate", ..] => grants.election(name).candidates += 1,
            ["election", name, "term", "now"] => with(value(), |term| grants.add_term(name, term)),
            ["election", name, "timer", "delay" | "settle"] => grants.election(name).is_pausing = true,
            ["lock", name, "queue", ..] if !grants.has_waiter(name) => {
                with(value(), |waiter| grants.add_first_waiter(name, &waiter));
            }
            ["hosts", ..] => with(value(), |drain| services.add_host_drain(drain)),
            ["losses", name] => with(value(), |losses| services.add_losses(name, losses, now)),
            ["registry", _, "instance", _] => with(value(), |record| services.add_instance(&record, now)),
            ["registry", name, "protection"] => with(value(), |kept| services.add_protection(name, kept)),
            ["services", name] => with(value(), |policy| services.add_policy(name, &policy)),
            _ => {}
        }
    }

    /// Examines the latest run of a job.
    pub fn add_job(&mut self, name: &str, run: &Record, is_interrupted: bool) {
        if run.is_failing(is_interrupted) {
            let predicate = match run.exit_code {
                _ if is_interrupted => "was interrupted".to_owned(),
                Some(code) if code != 0 => format!("has failed with exit code {code}"),
                _ => "has failed".to_owned(),
            };
            let since = run.finished_unix_ms.unwrap_or(0);
            self.jobs.push(Problem::new(Code::JobFailed, name, predicate).since(since));
        }

        let has_passed = |unix_ms: &i64| *unix_ms <= self.now_unix_ms;
        if let Some(since) = run.overdue_unix_ms().filter(has_passed) {
            self.jobs.push(Problem::new(Code::JobOverdue, name, "is overdue").since(since));
        } else if let Some(since) = run.late_unix_ms().filter(has_passed) {
            self.jobs
                .push(Problem::new(Code::JobLate, name, "has not started at its usual time").since(since));
        }
    }

    /// Returns the problems, the most urgent first.
    pub fn finish(self) -> Vec<Problem> {
        let mut problems = self.jobs;
        problems.extend(self.grants.problems(self.now_unix_ms));
        problems.extend(self.services.problems());
        problems.sort_unstable();
        problems
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn daily_job_is_late_half_an_hour_after_its_local_time() {
        // 03:00 in London on 2024-10-26. The next day has 25 hours.
        const TRIGGER_MS: i64 = 1_729_908_000_000;
        let is_late = |settings: &str, minutes: i64| {
            let run = format!(
                r#"{{"slot":1729897200,"period_s":86400,"state":"succeeded","trigger_unix_ms":{TRIGGER_MS}{settings}}}"#
            );
            let mut survey = Survey::new(Root::server(), TRIGGER_MS + (1_440 + minutes) * 60_000);
            survey.add_job("job", &Record::decode("job", run.as_bytes()).unwrap(), false);
            survey.finish().iter().any(|problem| problem.code == Code::JobLate)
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
        let count = |note: &str| {
            let end = v1::election_term::End::Resigned.into();
            let term = v1::ElectionTerm { end, note: note.to_owned(), ..Default::default() };
            let mut survey = Survey::new(Root::server(), 0);
            survey.add_key(b"/_tenure/election/db/term/now", || Some(term.encode_to_vec().into()));
            survey.finish().len()
        };
        let notes = ["", "the command exited with code 143", "the command exited with code 137"];
        assert_eq!(notes.map(count), [0, 0, 1]);
    }

    #[test]
    fn name_stays_one_argument_of_a_remedy() {
        let words = ["db/main", "a; $(b)", "--force", "a'b", "a`b"].map(shell_word);
        assert_eq!(words, ["db/main", "'a; $(b)'", "NAME", "NAME", "NAME"]);
    }
}
