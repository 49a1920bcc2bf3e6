//! The former holders of a recovered cluster: how long they may still work, and the end of their
//! leases.
//!
//! A lease in recovered data may have ended since, and its lock or leadership may have passed on. If
//! it could be renewed again, its owner would act on the outdated grant.

use std::time::Duration;

use prost::Message;
use sha1::{Digest, Sha1};
use tenure_disk::store::Store;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, PutRequest};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, LeaseGrant, LeaseRevoke, Timeline};
use tenure_proto::tenure::v1::Session;
use tenure_recipes::layout::{ElectionKey, InternalKey, LockKey};
use tenure_recipes::long_ttl::RECOVERY_WAIT_MIN_S;
use tenure_recipes::{SessionId, session};
use tenure_state::{Fatal, Key, Lease, LeaseId, LeaseOwner, Machine, Position, Records};
use tenure_v2 as v2;

use super::{SyncKey, epochs, schedules, withheld};
use crate::apply::Batch;
use crate::load;

/// Longest TTL at which a plain lease counts as a holder's. Longer ones belong to expiring data.
pub const HOLDER_TTL_MAX_S: u64 = 120;
/// Maximum number of sessions, locks or keys that a warning names.
pub(super) const NAMED_MAX: usize = 5;

/// What a recovery does about the holders of its data, and what it leaves to the operator.
#[derive(Clone, Debug, Default)]
pub struct Holders {
    /// The time that the holders need to stop.
    pub wait: Duration,
    /// Names the sessions that prolong the wait beyond [`HOLDER_TTL_MAX_S`], with the remedy.
    pub long_wait: Option<String>,
    /// Name the locks and elections that are withheld after the wait.
    pub withheld: Vec<String>,
    pub sync_keys: Vec<SyncKey>,
    /// Names the elections whose replicas may have seen later epochs.
    pub epochs: Option<String>,
    /// Says what becomes of the pauses and slots of jobs.
    pub schedules: Option<String>,
}

impl Holders {
    /// Examines the data. `wait` is the operator's choice, if there is one.
    pub fn read(machine: &Machine, records: &dyn Records, wait: Option<Duration>) -> Holders {
        let (wait, long_wait) = wait.map_or_else(|| default_wait(machine, records), |wait| (wait, None));
        let withheld = withheld::describe(machine, wait.as_secs());
        Holders {
            wait,
            long_wait,
            withheld,
            sync_keys: SyncKey::find(machine, records),
            epochs: epochs::warning(machine, records),
            schedules: schedules::warning(machine),
        }
    }

    /// Returns everything that the operator has to know.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let long_wait = self.long_wait.iter().map(|cause| {
            format!("the recovered cluster waits {} s before it serves, {cause}", self.wait.as_secs())
        });
        long_wait
            .chain(self.withheld.iter().cloned())
            .chain(self.sync_keys.iter().map(SyncKey::warning))
            .chain(self.epochs.clone())
            .chain(self.schedules.clone())
    }
}

/// Returns the longest TTL of a holder in the data, and the cause if that is long.
fn default_wait(machine: &Machine, records: &dyn Records) -> (Duration, Option<String>) {
    let mut holders: Vec<_> =
        machine.leases().iter().filter(|(_, lease)| is_of_holder(lease, u64::MAX)).collect();
    holders.sort_by_key(|(_, lease)| std::cmp::Reverse(ttl_s(lease)));
    let wait_s = |holders: &[(LeaseId, &Lease)]| {
        holders.first().map_or(0, |(_, lease)| ttl_s(lease)).max(RECOVERY_WAIT_MIN_S.unsigned_abs())
    };

    let long = holders.partition_point(|(_, lease)| ttl_s(lease) > HOLDER_TTL_MAX_S);
    let (named, others) = holders.split_at(long.min(NAMED_MAX));
    let names: Vec<String> = named.iter().map(|(id, lease)| describe(*id, lease, machine, records)).collect();
    let cause = (!names.is_empty()).then(|| {
        format!(
            "because of {}. If the owner has stopped, start the member with --recovery-wait={}s, which covers \
             all other holders; a longer session then keeps its grants until `tenure kill ID --skip-delay`",
            names.join(", "),
            wait_s(others)
        )
    });
    (Duration::from_secs(wait_s(&holders)), cause)
}

/// Ends the leases of former holders with their keys, and withholds the names that later holders may
/// still have, in one batch at the store's position. A session above the timeline's `session_ttl_max_s`
/// stays, because its owner may still work. Repeating this has no effect.
pub(super) fn end_leases(store: &Store, timeline: &Timeline) -> Result<(), Fatal> {
    let mut machine = load::machine(store, 0)?;
    let ending = machine.leases().iter().filter(|(_, lease)| is_of_holder(lease, timeline.session_ttl_max_s));

    // Clear all alarms, which would refuse the changes, and afterwards restore those of listed members.
    // No member would ever clear the others.
    let alarms = machine.alarms().list(0, AlarmType::None);
    let own_alarms = alarms.iter().filter(|alarm| machine.members().get(alarm.member_id).is_some());
    let change = |action: AlarmAction, &AlarmMember { member_id, alarm }: &AlarmMember| {
        Operation::Alarm(AlarmRequest { action: action.into(), member_id, alarm })
    };

    let mut operations: Vec<_> = alarms.iter().map(|alarm| change(AlarmAction::Deactivate, alarm)).collect();
    operations.extend(ending.flat_map(|(id, lease)| end_lease(id, lease)));
    operations.extend(withheld::operations(&machine, store, timeline)?);
    operations.extend(own_alarms.map(|alarm| change(AlarmAction::Activate, alarm)));

    let applied = load::applied(store)?;
    let position = applied.position.unwrap_or_default();
    let mut batch = Batch::new(&mut machine, store, operations.len());
    for operation in operations {
        let command = Command { operation: Some(operation), ..Command::default() };
        batch.apply(Position { term: position.term, index: position.index }, &command)?;
    }
    batch.write(applied)?;
    store.sync().map(drop)
}

fn end_lease(id: LeaseId, lease: &Lease) -> Vec<Operation> {
    // Remove the lease's v2 nodes now. The leader would do so only after clients have begun to read.
    let nodes = lease.keys.iter().filter_map(|key| v2::Path::of_ttl_key(key));
    let mut operations: Vec<_> = nodes.map(|path| Operation::Txn(v2::expiry(&path))).collect();

    // Move the lease's instances to a new one, which gives them one more TTL to register again.
    let is_of_instance = |key: &&Key| matches!(InternalKey::parse(key), Some(InternalKey::Registry(_)));
    let mut instances = lease.keys.iter().filter(is_of_instance).peekable();
    if instances.peek().is_some() {
        let substitute = derive_lease(&id.0.to_be_bytes());
        let put =
            |key: &Key| PutRequest { key: key.to_vec().into(), lease: substitute, ..Default::default() };

        operations.push(Operation::LeaseGrant(LeaseGrant {
            id: substitute,
            ttl: lease.ttl_s,
            ends_with_keys: true,
        }));
        operations.extend(instances.map(put).map(Operation::Put));
    }

    operations.push(Operation::LeaseRevoke(LeaseRevoke { id: id.0, if_unused: false }));
    operations
}

/// Returns a lease ID that every seed derives from `source`.
pub(super) fn derive_lease(source: &[u8]) -> i64 {
    (crate::ids::truncate_digest(&Sha1::digest(source)) >> 1).cast_signed()
}

/// Returns whether a client may act as a holder under this lease. That includes a lease without keys,
/// which may have got them later. The timers of locks, elections and the registry have no holder.
fn is_of_holder(lease: &Lease, session_ttl_max_s: u64) -> bool {
    let keys = || lease.keys.iter().map(|key| InternalKey::parse(key));
    if keys().flatten().any(|key| key.is_on_session()) {
        return ttl_s(lease) <= session_ttl_max_s;
    }

    let is_timer = if lease.keys.is_empty() {
        lease.owner == LeaseOwner::Internal
    } else {
        keys().all(|key| key.is_some())
    };
    !is_timer && ttl_s(lease) <= HOLDER_TTL_MAX_S
}

fn ttl_s(lease: &Lease) -> u64 {
    lease.ttl_s.unsigned_abs()
}

/// Describes a session, so that an operator can find its owner.
fn describe(id: LeaseId, lease: &Lease, machine: &Machine, records: &dyn Records) -> String {
    let grant = lease.keys.iter().find_map(|key| match InternalKey::parse(key)? {
        InternalKey::Lock(name, LockKey::Holder { .. }) => Some(format!(", holds the lock {name:?}")),
        InternalKey::Election(name, ElectionKey::Leader(_)) => Some(format!(", leads {name:?}")),
        _ => None,
    });
    let host = host(id, machine, records).map(|host| format!(", on the host {host:?}"));
    format!(
        "session {:x} (TTL {} s{}{})",
        id.0,
        lease.ttl_s,
        grant.unwrap_or_default(),
        host.unwrap_or_default()
    )
}

fn host(id: LeaseId, machine: &Machine, records: &dyn Records) -> Option<String> {
    let value = load::value(machine, records, &session::session_key(SessionId(id.0))).ok()??;
    Session::decode(value).ok()?.labels.remove("host")
}
