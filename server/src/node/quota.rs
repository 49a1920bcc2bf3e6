//! Limit on the size of the store, counted over all records in its history. When it is exceeded,
//! the NOSPACE alarm makes the whole cluster refuse requests that add data. Deleting keys and
//! compacting reduce the size again.
//!
//! The history of the server's own keys does not count. It has its own limit (`node/compactor.rs`),
//! so that operators need not manage it. Requests that end or continue something existing, such as
//! the release of a lock, are never refused.

mod when_full;

use std::sync::Arc;
use std::time::Duration;

use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_state::{Machine, Refusal, txn};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::Error;
use super::leases::command;
use super::proposal_limit::LARGE_BYTES;
use super::writer::Writer;
use crate::raft::{Unavailable, View};
pub use when_full::WhenFull;

/// Estimated bytes that a put needs in addition to its key and value, as in etcd.
const PUT_OVERHEAD: u64 = 256;
/// The alarm is cleared when less than this share of the quota is used, in tenths.
const LOW_WATER_TENTHS: u64 = 9;
/// A member's small puts in flight may add up to the quota divided by this, and so may its large ones.
/// They are not counted yet, so the data can exceed the quota by that much.
const IN_FLIGHT_DIVISOR: u64 = 100;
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

#[derive(Clone)]
pub struct Quota {
    view: Arc<View>,
    writer: Writer,
    member: u64,
    /// `None` means no limit.
    bytes_max: Option<u64>,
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
        when_full: Option<WhenFull>,
    ) -> Quota {
        // The cap is within a semaphore's limit on all platforms.
        let in_flight_bytes_max =
            (bytes_max.unwrap_or(u64::MAX) / IN_FLIGHT_DIVISOR).clamp(1, 1 << 28) as u32;
        let in_flight = Arc::new([in_flight_bytes_max as usize; 2].map(Semaphore::new));
        Quota {
            view,
            writer,
            member,
            bytes_max,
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

    /// Waits for room among the puts in flight, and then does [`Quota::check_space`] for the puts
    /// of a client's command. The caller must hold the permit until the command is applied.
    pub async fn reserve(&self, command: &Command) -> Result<SemaphorePermit<'_>, Error> {
        let bytes = match &command.operation {
            Some(Operation::Put(put)) => put.key.len() + put.value.len(),
            Some(Operation::Txn(request)) => txn::put_bytes(request),
            _ => 0,
        };
        let stored_bytes = if bytes == 0 { 0 } else { bytes as u64 + PUT_OVERHEAD };
        let permits = stored_bytes.min(self.in_flight_bytes_max.into()) as u32;

        let in_flight = &self.in_flight[usize::from(bytes >= LARGE_BYTES)];
        let permit = match in_flight.try_acquire_many(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let acquire = tokio::time::timeout(self.writer.timeout(), in_flight.acquire_many(permits));
                // Boxed, to keep the future of every put small.
                Box::pin(acquire).await.ok().and_then(Result::ok).ok_or(Unavailable::Busy)?
            }
        };

        if !self.fits(bytes) {
            self.check_acceptable(command)?;
            self.check_space(bytes).await?;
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

    fn fits(&self, bytes: usize) -> bool {
        let is_within = |max| self.view.quota_bytes() + bytes as u64 + PUT_OVERHEAD <= max;
        bytes == 0 || (self.bytes_max.is_none_or(is_within) && !self.view.is_out_of_space())
    }

    /// Checks that about `bytes` more data fits in the quota, after a compaction if that is allowed.
    /// If not, raises the NOSPACE alarm and fails with `NoSpace`.
    pub async fn check_space(&self, bytes: usize) -> Result<(), Error> {
        if self.fits(bytes) {
            return Ok(());
        }
        if bytes > self.writer.request_bytes_max() {
            return Err(Error::TooLarge);
        }

        // Boxed, to keep the future of every put small.
        Box::pin(self.handle_full(bytes as u64 + PUT_OVERHEAD)).await
    }

    /// Makes room for `bytes`, or refuses them.
    async fn handle_full(&self, bytes: u64) -> Result<(), Error> {
        if let Some(when_full) = &self.when_full
            && when_full.make_room(bytes).await?
        {
            return Ok(());
        }
        if self.view.is_out_of_space() {
            // As in etcd, CORRUPT takes precedence if both alarms are raised.
            let corrupt = self.view.machine().alarms().is_raised(AlarmType::Corrupt);
            return Err(if corrupt { Refusal::Corrupt } else { Refusal::NoSpace }.into());
        }

        let Some(bytes_max) = self.bytes_max else { return Ok(()) };
        if self.view.quota_bytes() + bytes <= bytes_max {
            return Ok(());
        }

        if !self.is_alarm_raised() {
            tracing::warn!(
                quota_bytes = bytes_max,
                "out of space: raising the NOSPACE alarm; delete keys and compact"
            );
            self.writer.write_internal(alarm_command(self.member, AlarmAction::Activate)).await?;
        }
        Err(Refusal::NoSpace.into())
    }

    /// Runs the task that clears this member's alarm once space is available, or that of
    /// `--compact-when-full`.
    pub async fn run(self) {
        if let Some(when_full) = &self.when_full {
            return when_full.run().await;
        }
        let Some(bytes_max) = self.bytes_max else { return };

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !self.is_alarm_raised() || self.view.quota_bytes() >= low_water(bytes_max) {
                continue;
            }

            let written =
                self.writer.write_internal(alarm_command(self.member, AlarmAction::Deactivate)).await;
            match written {
                Ok(_) => tracing::info!("space is available again; cleared the NOSPACE alarm"),
                Err(error) => tracing::warn!(?error, "cannot clear the NOSPACE alarm; retrying"),
            }
        }
    }

    fn is_alarm_raised(&self) -> bool {
        !self.view.machine().alarms().list(self.member, AlarmType::Nospace).is_empty()
    }
}

/// Returns the size below which the alarm is cleared.
fn low_water(quota_bytes: u64) -> u64 {
    quota_bytes / 10 * LOW_WATER_TENTHS
}

fn alarm_command(member: u64, action: AlarmAction) -> Command {
    command(Operation::Alarm(AlarmRequest {
        action: action as i32,
        member_id: member,
        alarm: AlarmType::Nospace as i32,
    }))
}
