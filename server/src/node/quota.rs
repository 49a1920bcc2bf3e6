//! Limits on the size of the store, counted over all records in its history, and on the memory that
//! the data takes. When either is exceeded, the NOSPACE alarm makes the whole cluster refuse requests
//! that add data. Deleting keys and compacting reduce both again.
//!
//! The history of the server's own keys does not count. It has its own limit (`node/compactor.rs`),
//! so that operators need not manage it. Requests that end or continue something existing, such as
//! the release of a lock, are never refused.

mod memory;
mod when_full;

use std::sync::Arc;
use std::time::Duration;

use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_recipes::ROOT;
use tenure_state::level::MEMORY_QUOTA;
use tenure_state::memory::{NEW_SUBJECT_BYTES, of_new_key};
use tenure_state::{Machine, Refusal, txn};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::Error;
use super::leases::command;
use super::proposal_limit::LARGE_BYTES;
use super::writer::Writer;
use crate::peers::Peers;
use crate::raft::{Unavailable, View};
pub use memory::MemoryPublisher;
pub use when_full::WhenFull;

/// Estimated bytes that a put needs in addition to its key and value, as in etcd.
const PUT_OVERHEAD: u64 = 256;
/// The alarm is cleared when less than this share of the quota is used, in tenths.
const LOW_WATER_TENTHS: u64 = 9;
/// The alarm is cleared only below this percentage of the limit of memory. Data that was too large at an
/// upgrade takes ten elevenths of its raised limit, so a lower percentage would keep the alarm raised.
const MEMORY_LOW_WATER_PERCENT: u64 = 95;
/// A member's small puts in flight may add up to the quota divided by this, and so may its large ones.
/// They are not counted yet, so the data can exceed the quota by that much.
const IN_FLIGHT_DIVISOR: u64 = 100;
/// The puts in flight may also not exceed the member's memory for data divided by this.
const IN_FLIGHT_MEMORY_DIVISOR: u64 = 50;
/// Interval between checks while the alarm is raised.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Size reported for an empty store. Clients take a size of 0 for an unhealthy member.
const EMPTY_DATABASE_BYTES: u64 = 4096;

/// Size of the data in bytes, as reported in status responses and to Prometheus.
pub struct DatabaseSize {
    /// All records in the history. etcd's tools take the part of it that is not "in use" for what a
    /// defragmentation frees. There is no such part, so this is reported as the size in use too.
    pub total: u64,
    /// Records that are the current value of a key.
    pub live: u64,
}

impl DatabaseSize {
    pub fn of(machine: &Machine) -> DatabaseSize {
        let index = machine.index();
        let with_overhead = |bytes| EMPTY_DATABASE_BYTES + bytes;
        DatabaseSize { total: with_overhead(index.record_bytes()), live: with_overhead(index.live_bytes()) }
    }
}

/// The bytes that a write may add to the store and to the memory. Every put counts as a new key.
#[derive(Clone, Copy, Default)]
struct Demand {
    stored: u64,
    memory: u64,
}

impl Demand {
    fn of(command: &Command) -> Demand {
        let mut demand = Demand::default();
        let mut add = |put: &PutRequest| {
            demand.stored += (put.key.len() + put.value.len()) as u64;
            demand.memory += of_new_key(&put.key);
        };
        match &command.operation {
            Some(Operation::Put(put)) => add(put),
            Some(Operation::Txn(request)) => txn::for_each_put(request, &mut add),
            _ => {}
        }
        demand
    }
}

#[derive(Clone)]
pub struct Quota {
    view: Arc<View>,
    writer: Writer,
    member: u64,
    /// `None` means no limit.
    bytes_max: Option<u64>,
    /// The memory that this member has for data. The cluster's limit may differ.
    own_memory_bytes: u64,
    /// One permit per byte of the small and of the large puts in flight. Small ones pass large ones.
    in_flight: Arc<[Semaphore; 2]>,
    in_flight_bytes_max: u32,
    when_full: Option<Arc<WhenFull>>,
}

impl Quota {
    pub(super) fn new(
        view: Arc<View>,
        writer: Writer,
        member: u64,
        bytes_max: Option<u64>,
        own_memory_bytes: u64,
        when_full: Option<WhenFull>,
    ) -> Quota {
        let share = (bytes_max.unwrap_or(u64::MAX) / IN_FLIGHT_DIVISOR)
            .min(own_memory_bytes / IN_FLIGHT_MEMORY_DIVISOR);
        // The cap is within a semaphore's limit on all platforms.
        let in_flight_bytes_max = share.clamp(1, 1 << 28) as u32;
        let in_flight = Arc::new([in_flight_bytes_max as usize; 2].map(Semaphore::new));
        Quota {
            view,
            writer,
            member,
            bytes_max,
            own_memory_bytes,
            in_flight,
            in_flight_bytes_max,
            when_full: when_full.map(Arc::new),
        }
    }

    /// Returns the limit, or `None` if there is none.
    pub fn bytes_max(&self) -> Option<u64> {
        self.bytes_max
    }

    pub fn compacts_when_full(&self) -> bool {
        self.when_full.is_some()
    }

    pub fn own_memory_bytes(&self) -> u64 {
        self.own_memory_bytes
    }

    /// Returns whether this member has lately compacted history that its retention should keep.
    pub fn has_cut_retention(&self) -> bool {
        self.when_full.as_ref().is_some_and(|when_full| when_full.has_cut_retention())
    }

    /// Waits for room among the puts in flight, and then does [`Quota::check_space`] for the puts
    /// of a client's command. The caller must hold the permit until the command is applied.
    pub async fn reserve(&self, command: &Command) -> Result<SemaphorePermit<'_>, Error> {
        let demand = Demand::of(command);
        let permits = (demand.stored + demand.memory).min(self.in_flight_bytes_max.into()) as u32;

        let in_flight = &self.in_flight[usize::from(demand.stored >= LARGE_BYTES as u64)];
        let permit = match in_flight.try_acquire_many(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let acquire = tokio::time::timeout(self.writer.timeout(), in_flight.acquire_many(permits));
                // Boxed, to keep the future of every put small.
                Box::pin(acquire).await.ok().and_then(Result::ok).ok_or(Unavailable::Busy)?
            }
        };

        if !self.fits(demand) {
            self.check_acceptable(command)?;
            self.check(demand).await?;
        }
        Ok(permit)
    }

    /// Refuses a command that would store nothing anyway, so that it raises no alarm.
    fn check_acceptable(&self, command: &Command) -> Result<(), Error> {
        if prost::encoding::message::encoded_len(1, command) > self.writer.request_bytes_max() {
            return Err(Error::TooLarge);
        }

        let machine = self.view.machine();
        Ok(machine.access(command.author.as_ref())?.check_command(command, machine.leases())?)
    }

    fn fits(&self, demand: Demand) -> bool {
        demand.stored == 0 || (self.is_within_limits(demand) && !self.view.is_out_of_space())
    }

    fn is_within_limits(&self, Demand { stored, memory }: Demand) -> bool {
        self.bytes_max.is_none_or(|max| self.view.quota_bytes() + stored + PUT_OVERHEAD <= max)
            && memory <= self.view.free_memory_bytes()
    }

    /// Checks that a lease or a recipe's keys with about `bytes` of data fit in the limits, after a
    /// compaction if that is allowed. If not, raises the NOSPACE alarm and fails with `NoSpace`.
    pub async fn check_space(&self, bytes: usize) -> Result<(), Error> {
        self.check(Demand { stored: bytes as u64, memory: NEW_SUBJECT_BYTES }).await
    }

    async fn check(&self, demand: Demand) -> Result<(), Error> {
        if self.fits(demand) {
            return Ok(());
        }
        if demand.stored > self.writer.request_bytes_max() as u64 {
            return Err(Error::TooLarge);
        }

        // Boxed, to keep the future of every put small.
        Box::pin(self.handle_full(demand)).await
    }

    /// Makes room for a write, or refuses it.
    async fn handle_full(&self, demand: Demand) -> Result<(), Error> {
        if let Some(when_full) = &self.when_full
            && when_full.make_room(demand).await?
        {
            return Ok(());
        }
        if self.view.is_out_of_space() {
            // As in etcd, CORRUPT takes precedence if both alarms are raised.
            let corrupt = self.view.machine().alarms().is_raised(AlarmType::Corrupt);
            return Err(if corrupt { Refusal::Corrupt } else { Refusal::NoSpace }.into());
        }

        if self.is_within_limits(demand) {
            return Ok(());
        }

        if !self.is_alarm_raised() {
            let machine_memory =
                |machine: &Machine| (machine.memory_use(), machine.members().memory_bytes_max());
            let (memory, memory_limit_bytes) = machine_memory(&self.view.machine());
            tracing::warn!(
                data_bytes = self.view.quota_bytes(),
                quota_bytes = self.bytes_max,
                memory_bytes = memory.total(),
                memory_limit_bytes,
                "out of space: raising the NOSPACE alarm; delete keys and compact"
            );
            self.writer.write_internal(alarm_command(self.member, AlarmAction::Activate)).await?;
        }
        Err(Refusal::NoSpace.into())
    }

    /// Runs the task that clears the alarm once space is available, or that of `--compact-when-full`.
    pub async fn run(self, peers: Peers) {
        if let Some(when_full) = &self.when_full {
            return when_full.run().await;
        }

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(member) = self.alarm_to_clear(&peers) else { continue };
            if !self.is_below_low_water() {
                let _ = pass_latest_deletion(&self.view, &self.writer).await;
                continue;
            }

            match self.writer.write_internal(alarm_command(member, AlarmAction::Deactivate)).await {
                Ok(_) => tracing::info!("space is available again; cleared the NOSPACE alarm"),
                Err(error) => tracing::warn!(?error, "cannot clear the NOSPACE alarm; retrying"),
            }
        }
    }

    /// Returns the ID of this member's alarm, or else of one whose member is away and so cannot clear it.
    fn alarm_to_clear(&self, peers: &Peers) -> Option<u64> {
        let any_member = 0;
        let alarms = self.view.machine().alarms().list(any_member, AlarmType::Nospace);
        let is_of_member = |id| {
            let machine = self.view.machine();
            machine.members().get(id).is_some() || machine.members().is_removed(id)
        };
        let mut ids = alarms.into_iter().map(|alarm| alarm.member_id);
        ids.find(|id| *id == self.member || (is_of_member(*id) && !peers.is_connected(*id)))
    }

    fn is_below_low_water(&self) -> bool {
        let machine = self.view.machine();
        self.bytes_max.is_none_or(|max| self.view.quota_bytes() < low_water(max))
            && machine
                .members()
                .memory_bytes_max()
                .is_none_or(|max| machine.memory_use().total() < memory_low_water(max))
    }

    fn is_alarm_raised(&self) -> bool {
        !self.view.machine().alarms().list(self.member, AlarmType::Nospace).is_empty()
    }
}

/// Returns whether the latest revision has added history. If that is a deletion, its records stay until
/// a later revision is compacted, and a full store lets no client write one.
fn needs_later_revision(machine: &Machine) -> bool {
    machine.level() >= MEMORY_QUOTA
        && machine.index().history_sizes().clients.latest_revision() == machine.revision()
}

/// Writes a key of the server's own, if [`needs_later_revision`].
async fn pass_latest_deletion(view: &View, writer: &Writer) -> Result<(), Error> {
    if needs_later_revision(&view.machine()) {
        let put = PutRequest { key: ROOT.key(&["after-deletion"]).into(), ..PutRequest::default() };
        writer.write_internal(command(Operation::Put(put))).await?;
    }
    Ok(())
}

/// Returns the size below which the alarm is cleared.
fn low_water(quota_bytes: u64) -> u64 {
    quota_bytes / 10 * LOW_WATER_TENTHS
}

fn memory_low_water(limit_bytes: u64) -> u64 {
    limit_bytes / 100 * MEMORY_LOW_WATER_PERCENT
}

fn alarm_command(member: u64, action: AlarmAction) -> Command {
    command(Operation::Alarm(AlarmRequest {
        action: action as i32,
        member_id: member,
        alarm: AlarmType::Nospace as i32,
    }))
}
