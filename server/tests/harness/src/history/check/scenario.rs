//! Builds short invented histories for the checkers' own tests. Times are in milliseconds.

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;

use super::{LeaseHeaders, Verdict, all};
use crate::history::{
    Change, Event, FinalHistory, Header, Moment, Operation, Outcome, Recording, Request, Response,
};

#[derive(Default)]
pub struct Scenario {
    pub recording: Recording,
    pub changes: Vec<Change>,
    /// Member that receives the next requests.
    pub member: usize,
}

pub fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn pair(key: &str, value: &str, create_revision: i64, mod_revision: i64, version: i64) -> KeyValue {
    KeyValue { key: text(key), value: text(value), create_revision, mod_revision, version, lease: 0 }
}

pub fn put(key: &str, value: &str, lease: i64) -> Request {
    Request::Put { key: text(key), value: text(value), lease }
}

pub fn done(revision: i64, response: Response) -> Outcome {
    Outcome::Done(Header { revision, term: 1 }, response)
}

pub fn unknown() -> Outcome {
    Outcome::Unknown("timed out".into())
}

impl Scenario {
    /// Returns a scenario in which `a` is set to 1 at revision 2, swapped to 2 at revision 3, and
    /// deleted at revision 4. It ends before 100 ms.
    pub fn valid() -> Scenario {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        scenario.get(30, 40, "a", false, 2, Some(pair("a", "1", 2, 2, 1)));
        scenario.swap(50, 60, "a", 2, "2", 3);
        scenario.delete(70, 80, "a", "", done(4, Response::Deleted { count: 1 }));
        scenario.get(90, 95, "a", false, 4, None);

        scenario.change(2, &[("a", Some("1"))]);
        scenario.change(3, &[("a", Some("2"))]);
        scenario.change(4, &[("a", None)]);
        scenario
    }

    pub fn record(&mut self, sent: u64, completed: u64, request: Request, outcome: Outcome) {
        let moment = |ms| Moment { seq: ms, ms };
        self.recording.operations.push(Operation {
            client: 0,
            member: self.member,
            request,
            sent_at: moment(sent),
            completed_at: Some(moment(completed)),
            outcome,
        });
    }

    /// Records a put. Without a revision, its outcome is unknown.
    pub fn put(&mut self, sent: u64, completed: u64, key: &str, value: &str, revision: Option<i64>) {
        let outcome = revision.map_or_else(unknown, |revision| done(revision, Response::Put));
        self.record(sent, completed, put(key, value, 0), outcome);
    }

    /// Records a swap that succeeded.
    pub fn swap(&mut self, sent: u64, completed: u64, key: &str, since: i64, value: &str, revision: i64) {
        let response = Response::Txn { succeeded: true, responses: vec![Response::Put] };
        self.record(sent, completed, Request::swap(text(key), since, text(value)), done(revision, response));
    }

    pub fn delete(&mut self, sent: u64, completed: u64, key: &str, range_end: &str, outcome: Outcome) {
        self.record(sent, completed, Request::Delete { key: text(key), range_end: text(range_end) }, outcome);
    }

    pub fn get(
        &mut self,
        sent: u64,
        completed: u64,
        key: &str,
        serializable: bool,
        revision: i64,
        kv: Option<KeyValue>,
    ) {
        let request = Request::Get { key: text(key), serializable };
        self.record(sent, completed, request, done(revision, Response::Got(kv)));
    }

    /// Appends a revision with these keys and values; `None` is a deletion.
    pub fn change(&mut self, revision: i64, events: &[(&str, Option<&str>)]) {
        let history = self.history();
        let event = |(key, value): &(&str, Option<&str>)| {
            let Some(value) = value else { return Event::deletion(text(key), revision) };
            let previous = history.at(key.as_bytes(), revision);
            let created = previous.map_or(revision, |previous| previous.create_revision);
            let version = previous.map_or(0, |previous| previous.version) + 1;
            Event::put(pair(key, value, created, revision, version))
        };
        self.changes.push(Change { revision, events: events.iter().map(event).collect() });
    }

    pub fn history(&self) -> FinalHistory {
        FinalHistory::new(self.changes.clone())
    }

    pub fn verdict(&self) -> Verdict {
        all(&self.recording, &self.history(), LeaseHeaders::Linearizable)
    }

    #[track_caller]
    pub fn assert_accepted(&self) {
        let findings = self.verdict().findings;
        assert!(findings.is_empty(), "{findings:#?}");
    }

    #[track_caller]
    pub fn assert_detects(&self, expected: &str) {
        let findings = self.verdict().findings;
        let is_detected = findings.iter().any(|finding| finding.to_string().contains(expected));
        assert!(is_detected, "looked for {expected:?} in {findings:#?}");
    }
}
