//! The rules for the memory that the data takes.

use tenure_proto::internal::{MemberFacts, MemoryFacts};

use super::members::{Member, QUOTA_ERROR_PERCENT, QUOTA_WARNING_PERCENT, size};
use super::{Code, Problem};

/// A member counts as smaller than the others below this share of their limit. Equal machines differ a little.
const SMALL_PERCENT: u64 = 90;

/// Returns the memory that counts for good. History that the member compacts when it is full does not.
fn counted_bytes(facts: &MemberFacts, memory: &MemoryFacts) -> u64 {
    memory.key_bytes + memory.lease_bytes + if facts.compacts_when_full { 0 } else { memory.history_bytes }
}

/// Reports data that nears the cluster's limit. While none is in force, the smallest member's own counts.
pub(crate) fn low_memory(members: &[Member]) -> Option<Problem> {
    let limit_of = |memory: &MemoryFacts| match memory.cluster_limit_bytes {
        0 => memory.own_limit_bytes,
        limit => limit,
    };
    let known = members.iter().filter_map(|member| Some((&member.facts, member.facts.memory?)));
    let (facts, memory) = known.min_by_key(|(_, memory)| limit_of(memory))?;
    let percent = (100.0 * counted_bytes(facts, &memory) as f64 / limit_of(&memory) as f64).floor();

    let predicate = format!(
        "uses {percent} % of its memory for data ({}): keys count for {}, their history for {}, and leases \
         and sessions for {}",
        size(limit_of(&memory)),
        size(memory.key_bytes),
        size(memory.history_bytes),
        size(memory.lease_bytes)
    );
    let problem = Problem::new(Code::LowMemory, "", predicate).error_if(percent >= QUOTA_ERROR_PERCENT);
    (percent >= QUOTA_WARNING_PERCENT).then_some(problem)
}

/// Reports a member for which the cluster accepts too much data. It is an error once that data exists.
pub(crate) fn small_member(name: &str, facts: &MemberFacts) -> Option<Problem> {
    let memory = facts
        .memory
        .filter(|memory| memory.own_limit_bytes < memory.cluster_limit_bytes / 100 * SMALL_PERCENT)?;
    let used = counted_bytes(facts, &memory);
    let predicate = format!(
        "has {} of memory for data, but the cluster accepts {}, and uses {}",
        size(memory.own_limit_bytes),
        size(memory.cluster_limit_bytes),
        size(used)
    );
    Some(Problem::new(Code::SmallMember, name, predicate).error_if(used > memory.own_limit_bytes))
}
