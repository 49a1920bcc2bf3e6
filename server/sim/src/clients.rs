//! Clients that send requests. Each sends one request after another to the same member, until that
//! fails. A client chooses its next request from its random numbers and earlier responses. The
//! invariants check the journal afterwards; clients check nothing.

use std::time::Duration;

use bytes::Bytes;
use tenure_harness::history::{Outcome, Recorder, Request, Response};
use tenured::runtime::ids::Rng;

use crate::execute;
use crate::journal::Journal;
use crate::member::{Member, MemberHandles};

/// Prefix of keys that are put, swapped and deleted at random. There are few of them, so that
/// clients compete.
pub const PLAIN: &[u8] = b"k/";
/// Prefix of keys that are deleted only with their leases.
pub const LEASED: &[u8] = b"lease/";
const PLAIN_KEYS: u64 = 5;

/// The kind of work that a client does.
#[derive(Clone, Debug)]
pub enum Workload {
    /// Puts, swaps, deletes and reads plain keys.
    Worker,
    /// Compacts the history from time to time.
    Compactor,
    /// Holds one lease after another.
    Holder(LeaseState),
}

/// State of a client that holds a lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseState {
    lease: Option<i64>,
    ttl_s: i64,
    /// Number of keys left to attach to the lease.
    keys: u64,
    /// Number of renewals left before it releases or abandons the lease.
    renewals: u64,
}

pub struct Client {
    number: usize,
    rng: Rng,
    workload: Workload,
    member: usize,
    /// The request in progress, and the time at which the client gives up.
    in_flight: Option<(usize, u64)>,
    next_ms: u64,
    sequence: u64,
    /// Modification revision that the next swap expects, taken from the last response.
    key_revision: i64,
    /// Revision in the last response header.
    header_revision: i64,
    bugs: ClientBugs,
}

/// Planted bugs in clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientBugs {
    /// Sends linearizable reads as serializable ones.
    pub local_reads: bool,
    /// Proposes a put a second time if the response takes long.
    pub duplicate_puts: bool,
}

/// Time after which [`ClientBugs::duplicate_puts`] proposes a put again.
const DUPLICATE_DELAY: Duration = Duration::from_millis(300);

impl LeaseState {
    /// Returns whether the client moves on to a new lease after `outcome`, because this one has
    /// ended or is being abandoned.
    fn is_finished_by(&self, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Done(_, Response::Renewed { ttl_s }) => *ttl_s <= 0,
            Outcome::Done(_, Response::Revoked) => true,
            // These two refusals are temporary, and say nothing about the lease.
            Outcome::Refused(reason) => reason != "NoLeader" && reason != "Busy",
            Outcome::Done(_, Response::TimeToLive { exists }) => !exists || self.renewals == 0,
            _ => false,
        }
    }
}

impl Client {
    pub fn new(number: usize, workload: Workload, rng: Rng, bugs: ClientBugs) -> Client {
        // Spreads the clients over the members. `tick` wraps the index around.
        let member = number;
        Client {
            number,
            rng,
            workload,
            member,
            in_flight: None,
            next_ms: 0,
            sequence: 0,
            key_revision: 0,
            header_revision: 0,
            bugs,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Processes the response, and sends the next request unless `draining` is set. Gives up on a
    /// request after 2 to 9 seconds, and switches members if the current one is not serving.
    pub fn tick(&mut self, now_ms: u64, members: &[Member], journal: &Journal, draining: bool) {
        let recorder = &journal.recorder;
        if let Some((operation, deadline_ms)) = self.in_flight {
            if now_ms >= deadline_ms {
                recorder.complete(operation, Outcome::Unknown("the client gave up".into()));
            }
            let Some(outcome) = recorder.outcome(operation) else { return };
            self.in_flight = None;
            self.handle_outcome(&outcome, now_ms, members.len());
        }

        if draining || now_ms < self.next_ms {
            return;
        }

        self.member %= members.len();
        let member = &members[self.member];
        let Some(handles) = member.handles().filter(|_| member.serving()) else {
            self.switch_member(now_ms, members.len());
            return;
        };

        let request = self.next_request();
        let operation = recorder.start(self.number, self.member, request.clone());
        let deadline_ms = now_ms + 2_000 + self.rng.below(7_000);
        self.in_flight = Some((operation, deadline_ms));
        self.send(request, operation, member, handles, recorder);
    }

    /// Executes a request on the member's runtime, and records the response in the journal.
    fn send(
        &self,
        request: Request,
        operation: usize,
        member: &Member,
        handles: MemberHandles,
        recorder: &Recorder,
    ) {
        // Planted bugs alter the request that is sent, but not the one in the journal.
        let sent = match request {
            Request::Get { key, serializable } => {
                Request::Get { key, serializable: serializable || self.bugs.local_reads }
            }
            request => request,
        };

        let recorder = recorder.clone();
        if self.bugs.duplicate_puts && matches!(sent, Request::Put { .. }) {
            let handles = handles.clone();
            let recorder = recorder.clone();
            let duplicate = sent.clone();
            member.spawn(async move {
                tokio::time::sleep(DUPLICATE_DELAY).await;
                if recorder.outcome(operation).is_none() {
                    execute::run(&handles, duplicate).await;
                }
            });
        }

        member.spawn(async move {
            let outcome = execute::run(&handles, sent).await;
            recorder.complete(operation, outcome);
        });
    }

    /// Switches to a random member after a short pause.
    fn switch_member(&mut self, now_ms: u64, member_count: usize) {
        self.member = self.rng.below(member_count as u64) as usize;
        self.next_ms = now_ms + 10 + self.rng.below(200);
    }

    /// Chooses the workload's next request, and advances the workload's state.
    fn next_request(&mut self) -> Request {
        match self.workload.clone() {
            Workload::Worker => self.next_key_request(),
            // Reads before each compaction, to learn the current revision.
            Workload::Compactor if self.sequence.is_multiple_of(2) => {
                self.sequence += 1;
                Request::Get { key: Bytes::from_static(b"k/a"), serializable: true }
            }
            Workload::Compactor => {
                self.sequence += 1;
                let kept_revisions = self.rng.below(40) as i64;
                Request::Compact { revision: (self.header_revision - kept_revisions).max(1) }
            }
            Workload::Holder(state) => self.next_lease_request(state),
        }
    }

    /// Returns a random operation on a random one of the plain keys.
    fn next_key_request(&mut self) -> Request {
        let mut key = PLAIN.to_vec();
        key.push(b'a' + self.rng.below(PLAIN_KEYS) as u8);
        let key = Bytes::from(key);

        // 35 % puts, 25 % linearizable and 10 % serializable reads, 20 % swaps and 10 % deletions.
        match self.rng.below(20) {
            0..=6 => Request::Put { key, value: self.unique_value(), lease: 0 },
            7..=11 => Request::Get { key, serializable: false },
            12..=13 => Request::Get { key, serializable: true },
            14..=17 => Request::swap(key, self.key_revision, self.unique_value()),
            _ => Request::Delete { key, range_end: Bytes::new() },
        }
    }

    /// Returns the next request in a lease's life cycle: the grant, puts of its keys, renewals, and
    /// finally a revocation or a last query.
    fn next_lease_request(&mut self, mut state: LeaseState) -> Request {
        let request = match state.lease {
            None => {
                state = LeaseState {
                    keys: 1 + self.rng.below(3),
                    renewals: self.rng.below(8),
                    ttl_s: 1 + self.rng.below(4) as i64,
                    lease: None,
                };
                Request::Grant { lease: 0, ttl_s: state.ttl_s }
            }
            Some(lease) if state.keys > 0 => {
                state.keys -= 1;
                let mut key = LEASED.to_vec();
                key.extend_from_slice(format!("{lease:x}/{}", state.keys).as_bytes());
                Request::Put { key: key.into(), value: self.unique_value(), lease }
            }
            Some(lease) if state.renewals > 0 => {
                state.renewals -= 1;
                if self.rng.below(5) == 0 { Request::TimeToLive { lease } } else { Request::Renew { lease } }
            }
            Some(lease) if self.rng.below(3) == 0 => Request::Revoke { lease },
            // The lease is abandoned, as if the client had died.
            Some(lease) => Request::TimeToLive { lease },
        };

        self.workload = Workload::Holder(state);
        request
    }

    /// Returns a value that no other request uses.
    fn unique_value(&mut self) -> Bytes {
        self.sequence += 1;
        format!("{}-{}", self.number, self.sequence).into()
    }

    /// Updates the client's state from a response, and schedules the next request. Switches members
    /// if the result is unknown or the member has no leader.
    fn handle_outcome(&mut self, outcome: &Outcome, now_ms: u64, member_count: usize) {
        self.next_ms = now_ms + self.rng.below(60);
        if let Outcome::Done(header, response) = outcome {
            self.header_revision = header.revision;
            // The next swap compares against this revision.
            self.key_revision = revision_read(response).unwrap_or(header.revision);
        }

        let failed = matches!(outcome, Outcome::Unknown(_))
            || matches!(outcome, Outcome::Refused(reason) if reason == "NoLeader");
        if failed {
            self.switch_member(now_ms, member_count);
        }

        match &mut self.workload {
            Workload::Worker => {}
            Workload::Compactor => self.next_ms = now_ms + 500 + self.rng.below(1_500),
            Workload::Holder(state) => {
                if let Outcome::Done(_, Response::Granted { lease, ttl_s }) = outcome {
                    state.lease = Some(*lease);
                    state.ttl_s = *ttl_s;
                }

                if state.is_finished_by(outcome) {
                    *state = LeaseState::default();
                } else if state.keys == 0 && !failed {
                    // Renews after about a third of the TTL, with jitter.
                    let third_of_ttl_ms = state.ttl_s.unsigned_abs() * 1_000 / 3;
                    self.next_ms = now_ms + third_of_ttl_ms / 2 + self.rng.below(third_of_ttl_ms + 1);
                }
            }
        }
    }
}

/// Returns the modification revision of the key that a read or a failed swap found. A read of a
/// missing key gives 0.
fn revision_read(response: &Response) -> Option<i64> {
    match response {
        Response::Got(kv) => Some(kv.as_ref().map_or(0, |kv| kv.mod_revision)),
        Response::Txn { responses, .. } => match responses.first() {
            Some(Response::Got(Some(kv))) => Some(kv.mod_revision),
            _ => None,
        },
        _ => None,
    }
}
