//! What the applications and the operator have done and seen, in simulated time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::inspection::Inspection;
use super::instances::{POOL, instance_id};
use super::replicas::Replicas;
use crate::journal::Moment;

#[derive(Default)]
pub struct Record {
    /// Set once the faults have ended.
    pub is_calm: bool,
    /// The operator has set the policies.
    pub has_policies: bool,
    /// The data behind each election with a quorum, which outlasts the processes.
    pub replicas: BTreeMap<&'static str, Replicas>,
    /// The operator has not yet brought back the full list of replicas.
    pub is_relisting: bool,
    /// The pid of each host's running process, by the host's index.
    pub live: BTreeMap<usize, u32>,
    /// Ordered by their first action.
    pub holdings: Vec<Holding>,
    /// The lock for which each task waits, by pid and task.
    pub waits: BTreeMap<(u32, usize), &'static str>,
    /// The holder keys and tokens of the guards that were refused as stale.
    pub stale_guards: Vec<(Bytes, i64)>,
    /// Errors of valid calls that no fault explains.
    pub refusals: Vec<String>,
    /// The operator has asked not to wait for the holders of these tokens and sessions.
    pub unfenced_tokens: BTreeSet<i64>,
    pub unfenced_sessions: BTreeSet<i64>,
    pub job_starts: Vec<JobStart>,
    /// The latest slot for which any job was triggered.
    pub latest_slot: i64,
    /// Each job's last run, once that is certain.
    pub last_runs: BTreeMap<&'static str, LastRun>,
    /// The service and host of each instance that stays drained. `None` until that is certain.
    pub drained: Option<BTreeSet<(&'static str, usize)>>,
    /// The host and id of each instance that was started in the pool, in order.
    pub pool_ids: Vec<(usize, String)>,
    /// The operator has removed what the faults have left of the pool's former instances.
    pub is_pool_clean: bool,
    /// The service and host of the instance that is to restart, until it has.
    pub restarting: Option<(&'static str, usize)>,
    /// The ids that each process's resolver has for the first service, by pid.
    pub resolved: BTreeMap<u32, BTreeSet<String>>,
    /// By member.
    pub inspections: BTreeMap<usize, Inspection>,
}

/// A period in which an application has acted under a grant.
#[derive(Clone, Debug)]
pub struct Holding {
    pub pid: u32,
    /// Of the lock, election or job. No two of them have the same name.
    pub name: String,
    pub mode: Mode,
    pub session: i64,
    pub holder_key: Bytes,
    pub token: i64,
    /// Time at which the application called the library.
    pub requested: Moment,
    pub first_action: Moment,
    pub last_action: Moment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Exclusive,
    Shared,
    Permits(u32),
}

#[derive(Clone, Copy, Debug)]
pub struct JobStart {
    pub job: &'static str,
    pub slot: i64,
    pub attempt: i64,
}

#[derive(Clone, Copy, Debug)]
pub enum LastRun {
    Ended {
        has_failed: bool,
        is_overdue: bool,
    },
    /// It follows a success, and lasts as long as this process.
    Endless {
        pid: u32,
    },
}

impl Record {
    pub fn is_live(&self, pid: u32) -> bool {
        self.live.values().any(|live| *live == pid)
    }

    /// Returns the id of a host's latest instance of a service.
    pub fn instance_on(&self, service: &str, host: usize) -> String {
        let in_pool = self.pool_ids.iter().rfind(|(own, _)| service == POOL && *own == host);
        in_pool.map_or_else(|| instance_id(host), |(_, id)| id.clone())
    }

    /// Returns whether the holder's successors need not wait for it.
    pub fn is_unfenced(&self, holding: &Holding) -> bool {
        self.unfenced_tokens.contains(&holding.token) || self.unfenced_sessions.contains(&holding.session)
    }
}
