//! The columns of locks, of their holders and of their waiters.

use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::{LockHolder, LockMode, LockSummary, LockWaiter};

use super::hex;
use super::table::{Column, Listing, Table};
use crate::duration::{format_age, format_seconds};
use crate::labels::display_name;

/// The table names only the first holder.
pub const LOCKS: Table<LockSummary> = Table(&[
    Column::both("LOCK", "name", |lock| json!(lock.name)),
    Column::text("MODE", |lock| json!(first_holder(lock).map(|_| mode(lock)))),
    Column::text("HOLDER", holder_names),
    Column::text("TOKEN", |lock| json!(first_holder(lock).map(|holder| holder.token))),
    Column::text("HELD", |lock| json!(first_holder(lock).map(|holder| format_age(holder.since_unix_ms)))),
    Column::text("LEASE-LEFT", |lock| {
        json!(first_holder(lock).map(|holder| format_seconds(holder.remaining_s)))
    }),
    Column::both("WAITING", "waiterCount", |lock| json!(lock.waiter_count)),
    Column::text("STATE", |lock| json!(state(lock))),
    Column::json("mode", |lock| json!(lock.mode().as_str_name())),
    Column::json("holders", |lock| HOLDERS.array(&lock.holders)),
    Column::json("revoked", |lock| HOLDERS.array(&lock.revoked)),
    Column::json("holderCount", |lock| json!(lock.holder_count)),
    Column::json("permitsUsed", |lock| json!(lock.permits_used)),
    Column::json("capacity", |lock| json!(lock.capacity)),
    Column::json("delaySeconds", |lock| json!(lock.delay.as_ref().map(|delay| delay.remaining_s))),
]);

pub const HOLDERS: Table<LockHolder> = Table(&[
    Column::text("HOLDER", |holder| json!(display_name(&holder.labels, &holder.owner_id))),
    Column::both("SESSION", "session", |holder| hex(holder.session_id)),
    Column::both("TOKEN", "token", |holder| json!(holder.token)),
    Column::text("HELD", |holder| json!(format_age(holder.since_unix_ms))),
    Column::text("LEASE-LEFT", |holder| json!(format_seconds(holder.remaining_s))),
    Column::json("owner", |holder| json!(holder.owner_id)),
    Column::json("labels", |holder| json!(holder.labels)),
    Column::json("mode", |holder| json!(holder.mode().as_str_name())),
    Column::json("permits", |holder| json!(holder.permits)),
    Column::json("sinceUnixMs", |holder| json!(holder.since_unix_ms)),
    Column::json("remainingSeconds", |holder| json!(holder.remaining_s)),
]);

/// Each waiter has its position in the queue, from 1.
const WAITERS: Table<(usize, LockWaiter)> = Table(&[
    Column::text("POSITION", |(position, _)| json!(position)),
    Column::text("WAITER", |(_, waiter)| json!(display_name(&waiter.labels, &waiter.owner_id))),
    Column::text("WAITED", |(_, waiter)| json!(format_age(waiter.since_unix_ms))),
    Column::text("REQUESTED", |(_, waiter)| json!(requested_locks(waiter))),
    Column::json("session", |(_, waiter)| hex(waiter.session_id)),
    Column::json("owner", |(_, waiter)| json!(waiter.owner_id)),
    Column::json("labels", |(_, waiter)| json!(waiter.labels)),
    Column::json("sinceUnixMs", |(_, waiter)| json!(waiter.since_unix_ms)),
]);

pub fn queue(waiters: &[LockWaiter]) -> Listing {
    let numbered: Vec<_> = (1..).zip(waiters.iter().cloned()).collect();
    WAITERS.list(&numbered)
}

fn first_holder(lock: &LockSummary) -> Option<&LockHolder> {
    lock.holders.first().or(lock.revoked.first())
}

/// Names the first holder, and counts the others.
fn holder_names(lock: &LockSummary) -> Value {
    let other_holders = lock.holder_count - 1;
    let more = if other_holders > 0 { format!(" +{other_holders}") } else { String::new() };
    json!(first_holder(lock).map(|first| display_name(&first.labels, &first.owner_id) + &more))
}

fn mode(lock: &LockSummary) -> String {
    match lock.mode() {
        LockMode::Exclusive => "exclusive".to_owned(),
        LockMode::Shared => "shared".to_owned(),
        LockMode::Permits => format!("{}/{}", lock.permits_used, lock.capacity),
    }
}

fn state(lock: &LockSummary) -> String {
    match &lock.delay {
        Some(delay) if delay.lost_owner_id.is_empty() && delay.remaining_s < 0 => "delayed".into(),
        Some(delay) if delay.lost_owner_id.is_empty() => {
            format!("delayed {}", format_seconds(delay.remaining_s))
        }
        Some(delay) => {
            format!("delayed {} (holder {} lost)", format_seconds(delay.remaining_s), delay.lost_owner_id)
        }
        None if !lock.revoked.is_empty() && lock.holders.is_empty() => "revoked, stopping".into(),
        None if !lock.revoked.is_empty() => format!("held, {} revoked", lock.revoked.len()),
        None if lock.holder_count > 0 => "held".into(),
        // The lock has waiters but no holder yet.
        None if lock.waiter_count > 0 => "changing".into(),
        None => "free".into(),
    }
}

fn requested_locks(waiter: &LockWaiter) -> String {
    let requested = waiter.locks.iter().map(|spec| match spec.mode() {
        LockMode::Exclusive => spec.name.clone(),
        LockMode::Shared => format!("{} (shared)", spec.name),
        LockMode::Permits if spec.permits <= 1 => format!("{} (1 permit)", spec.name),
        LockMode::Permits => format!("{} ({} permits)", spec.name, spec.permits),
    });
    requested.collect::<Vec<_>>().join(", ")
}
