//! The state that locks, elections and the registry must reach once the faults have ended.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::history_entry::State;
use tenure_proto::tenure::v1::{ElectionTerm, Health, InstanceRecord, Session};

use super::event_history::instance_state;
use super::problems;
use super::replay::{Change, INTERNAL, Replay, below, decode, segments};
use crate::applications::{ELECTIONS, Election, Inspection, Record, Role, SERVICES};
use crate::history::History;
use crate::journal::Moment;

/// Time since its last action for which a leader counts as working.
const ACTIVE_MS: u64 = 100;

/// The name of an invariant that does not hold yet, and the reason.
pub type Unmet = (&'static str, String);

/// What the simulator knows at one moment.
pub struct Situation<'a> {
    pub now_ms: u64,
    pub record: &'a Record,
    /// Whether each member runs.
    pub members: &'a [bool],
    /// Earlier inspections do not count.
    pub since: Moment,
}

#[derive(Default)]
pub struct Progress {
    replay: Replay,
    /// The pid that opened each session, by the session's segment of a key.
    owners: BTreeMap<String, u32>,
    /// Number of times that an instance of each service has failed or was restarted, and of each
    /// election's failed terms.
    failures: BTreeMap<String, usize>,
    /// Time at which an instance has last registered or passed its first check.
    pub latest_join_ms: u64,
}

impl Progress {
    /// Checks the invariants that need no call.
    pub fn check_grants(&mut self, history: &History, situation: &Situation<'_>) -> Result<(), Unmet> {
        let Progress { replay, owners, failures, latest_join_ms } = self;
        let followed = replay.advance(history, |change| {
            add_owners(change, owners);
            count_failures(change, failures);
            if has_join(change) {
                *latest_join_ms = change.ms;
            }
            Ok(())
        });
        followed.map_err(|reason| ("replicas agree", reason))?;

        check_waiters(situation.record).map_err(|reason| ("every waiter is served", reason))?;
        check_leaders(situation).map_err(|reason| ("every election has a leader", reason))
    }

    /// Checks the inspections, and the keys that [`Progress::check_grants`] has seen last.
    pub fn check_views(&self, situation: &Situation<'_>) -> Result<(), Unmet> {
        check_routable(situation).map_err(|reason| ("exactly the live instances are routable", reason))?;
        self.check_remains(situation.record)
            .map_err(|reason| ("nothing of a dead client remains", reason))?;
        problems::check(situation, &self.failures)
            .map_err(|reason| ("the problems are what is broken", reason))
    }

    /// Checks that each internal key belongs to a live process, or is listed under "What stays" in
    /// docs/reference/key-layout.md.
    pub fn check_remains(&self, record: &Record) -> Result<(), String> {
        let keys = &self.replay.keys;
        let is_live_instance =
            |service: &str, id: &str| record.live.keys().any(|host| record.instance_on(service, *host) == id);

        for (key, kv) in below(keys, INTERNAL) {
            let segments = segments(key);
            let lease = format!("{:016x}", kv.lease);
            let owner = segments.iter().chain([&&*lease]).find_map(|segment| self.owners.get(*segment));

            let may_stay = match segments[..] {
                ["ended" | "elections" | "services" | "hosts" | "departures" | "stopped", ..]
                | ["election", _, "term", "now" | "past", ..]
                | ["election", _, "transfer" | "settling", ..]
                | ["registry", _, "overrides" | "withdrawals", ..] => true,
                // A runner's key has no session, and lasts as long as its member sees a connection.
                ["job", ..] => true,
                ["registry", service, "draining" | "drain-timer", id] => {
                    is_live_instance(service, id)
                        || keys.contains_key(&format!("{INTERNAL}registry/{service}/overrides/{id}"))
                }
                ["registry", service, _, id] => is_live_instance(service, id),
                // Each term starts this timer again, so it lasts while leaders keep failing.
                ["election", _, "timer", "tenure"] => record.live.len() > 1,
                ["lock", name, "state"] => below(keys, &format!("{INTERNAL}lock/{name}/")).count() > 1,
                _ => owner.is_some_and(|pid| record.is_live(*pid)),
            };
            if !may_stay {
                return Err(format!("{key} of process {owner:?} exists, while {:?} run", record.live));
            }
        }
        Ok(())
    }
}

impl Situation<'_> {
    /// Returns the current inspection of each running member, with the member's number.
    pub(super) fn inspections(&self) -> Result<Vec<(usize, &Inspection)>, String> {
        let running = (0..self.members.len()).filter(|member| self.members[*member]);
        let current = |member: usize| {
            let inspection = self.record.inspections.get(&member).filter(|found| found.started > self.since);
            Ok((member + 1, inspection.ok_or_else(|| format!("member {} has not responded", member + 1))?))
        };
        running.map(current).collect()
    }

    pub(super) fn is_drained(&self, service: &'static str, host: usize) -> bool {
        self.record.drained.as_ref().is_some_and(|drained| drained.contains(&(service, host)))
    }

    pub(super) fn has_leader(&self, election: &Election) -> bool {
        let mut terms = self.record.holdings.iter().rev().filter(|holding| holding.name == election.name);
        terms.any(|term| self.record.is_live(term.pid) && term.last_action.ms + ACTIVE_MS > self.now_ms)
    }

    pub(super) fn can_elect(&self, election: &Election) -> bool {
        election.candidates.clone().filter(|host| self.is_live(*host)).count()
            >= election.quorum().unwrap_or(1)
    }

    pub(super) fn is_live(&self, host: usize) -> bool {
        self.record.live.contains_key(&host)
    }
}

fn add_owners(change: &Change<'_>, owners: &mut BTreeMap<String, u32>) {
    for (key, kv) in change.created() {
        if let ["session", session] = segments(key)[..] {
            let pid = decode::<Session>(kv).labels.get("pid").and_then(|pid| pid.parse().ok());
            owners.extend(pid.map(|pid| (session.to_owned(), pid)));
        }
    }
}

fn has_join(change: &Change<'_>) -> bool {
    change.puts.keys().any(|key| {
        matches!(segments(key)[..], ["registry", _, "instance", _])
            && change.before.get(key).is_none_or(|before| decode::<InstanceRecord>(before).never_passed)
    })
}

fn count_failures(change: &Change<'_>, failures: &mut BTreeMap<String, usize>) {
    let incarnation = |kv| decode::<InstanceRecord>(kv).registration.map(|own| own.incarnation);

    for (key, kv) in &change.puts {
        if let ["election", name, "term", "past", _] = segments(key)[..] {
            let term: ElectionTerm = decode(kv);
            *failures.entry(name.to_owned()).or_default() +=
                usize::from(term.failed || term.end() == End::SessionExpired);
        }

        let (["registry", service, "instance", _], Some(before)) =
            (&segments(key)[..], change.before.get(key))
        else {
            continue;
        };
        let is_failing = |kv| {
            instance_state(kv) == State::Lost || decode::<InstanceRecord>(kv).health() == Health::Critical
        };
        let has_failed =
            is_failing(kv) && (!is_failing(before) || instance_state(before) != instance_state(kv));
        if has_failed || incarnation(kv) != incarnation(before) {
            *failures.entry((*service).to_owned()).or_default() += 1;
        }
    }
}

fn check_waiters(record: &Record) -> Result<(), String> {
    match record.waits.iter().find(|((pid, _), _)| record.is_live(*pid)) {
        Some(((pid, _), lock)) => Err(format!("process {pid} waits for the lock {lock}")),
        None => Ok(()),
    }
}

fn check_leaders(situation: &Situation<'_>) -> Result<(), String> {
    if situation.record.is_relisting {
        return Err("the operator has not listed all replicas again".to_owned());
    }

    let mut working = ELECTIONS.iter().filter(|election| election.role != Role::Broken);
    match working.find(|election| !situation.has_leader(election) && situation.can_elect(election)) {
        Some(election) => Err(format!("no candidate leads {}", election.name)),
        None => Ok(()),
    }
}

fn check_routable(situation: &Situation<'_>) -> Result<(), String> {
    let record = situation.record;
    if record.drained.is_none() {
        return Err("the operator has not found all instances".to_owned());
    }

    let mut expected = BTreeSet::new();
    for service in &SERVICES {
        let hosts = service.hosts.clone().filter(|host| situation.is_live(*host));
        let routable = hosts.filter(|host| !situation.is_drained(service.name, *host));
        expected
            .extend(routable.map(|host| (service.name.to_owned(), record.instance_on(service.name, host))));
    }
    for (member, inspection) in situation.inspections()? {
        if inspection.routable != expected {
            return Err(format!("member {member} routes to {:?}, not {expected:?}", inspection.routable));
        }
    }

    let of_first = expected.iter().filter(|(service, _)| service == SERVICES[0].name);
    let expected: BTreeSet<String> = of_first.map(|(_, id)| id.clone()).collect();
    match record.resolved.iter().find(|(pid, ids)| record.is_live(**pid) && **ids != expected) {
        Some((pid, ids)) => Err(format!("process {pid} routes to {ids:?}, not {expected:?}")),
        None => Ok(()),
    }
}
