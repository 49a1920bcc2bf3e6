//! Publishes the memory that this member has for data. The cluster's limit follows from the figures
//! of all voters.

use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{MemberPublish, MemoryQuota};
use tenure_state::Machine;
use tenure_state::level::MEMORY_QUOTA;
use tokio::time::sleep;

use super::{CHECK_INTERVAL, Quota};
use crate::node::leases::command;
use crate::node::read_index::ReadIndex;
use crate::raft::{Consensus, View};

pub struct MemoryPublisher {
    pub quota: Quota,
    pub consensus: Consensus,
    pub read_index: ReadIndex,
}

impl MemoryPublisher {
    /// Keeps the published figures current, and logs when the data outgrows this member. Never returns.
    pub async fn run(self, member: MemberPublish) {
        tokio::join!(self.publish(member), self.warn_of_excess());
    }

    async fn publish(&self, member: MemberPublish) {
        let Quota { view, writer, .. } = &self.quota;
        let mut applied = self.consensus.applied();
        while view.machine().level() < MEMORY_QUOTA && applied.changed().await.is_ok() {}

        loop {
            // A grace must follow from the current data, and not from what this member had applied.
            if self.update(view).is_some()
                && self.read_index.confirm().await.is_ok()
                && let Some(memory) = self.update(view)
            {
                let publish = MemberPublish { memory: Some(memory), ..member.clone() };
                let _ = writer.write_internal(command(Operation::MemberPublish(publish))).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns this member's figures if they differ from the published ones.
    fn update(&self, view: &View) -> Option<MemoryQuota> {
        let machine = view.machine();
        let members = machine.members();
        let published = members.published_memory(self.quota.member);
        let limit_bytes = self.quota.own_memory_bytes;

        // Data that is there before the limit may grow by a tenth. The grace ends when the data has shrunk.
        let needed = self.counted_bytes(&machine) / 10 * 11;
        let of_others = members.iter().filter_map(|member| members.published_memory(member.id));
        let grace_bytes = match published {
            _ if needed <= limit_bytes => 0,
            Some(published) => published.grace_bytes,
            None => {
                of_others.map(|other| other.grace_bytes).max().filter(|grace| *grace > 0).unwrap_or(needed)
            }
        };

        let figures = MemoryQuota { limit_bytes, grace_bytes };
        let unlimited = MemoryQuota { limit_bytes: u64::MAX, grace_bytes: 0 };
        (published.unwrap_or(unlimited) != figures).then_some(figures)
    }

    /// Returns the memory of the data that this member would not compact.
    fn counted_bytes(&self, machine: &Machine) -> u64 {
        let memory = machine.memory_use();
        if self.quota.compacts_when_full() { memory.live() } else { memory.total() }
    }

    /// Logs each time that the data begins to exceed this member's own memory, as after a start or a snapshot.
    async fn warn_of_excess(&self) {
        let limit_bytes = self.quota.own_memory_bytes;
        let mut was_excessive = false;
        loop {
            let needed_bytes = self.counted_bytes(&self.quota.view.machine());
            if needed_bytes > limit_bytes && !was_excessive {
                tracing::warn!(
                    needed_bytes,
                    limit_bytes,
                    "the data needs more memory than this member has for it; add a third more than the \
                     difference to its memory, or delete keys in small batches"
                );
            }
            was_excessive = needed_bytes > limit_bytes;
            sleep(CHECK_INTERVAL).await;
        }
    }
}
