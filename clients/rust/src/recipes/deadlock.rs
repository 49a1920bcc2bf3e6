//! Detects code that waits for a lock or a term while it runs under a grant that blocks it. The
//! server's state decides, so nested shared locks and permits work whenever they can be granted.

use std::time::Duration;

use tenure_proto::tenure::v1::{InspectLockRequest, LockHolder, LockMode, LockSpec};
use tonic::Code;

use crate::connection::error::Error;
use crate::holder::acquisition::{Identity, Kind};
use crate::holder::nesting::enclosing;

/// The [`Error::reason`] of a nested acquisition that would wait for its own caller.
pub const DEADLOCK: &str = "DEADLOCK";

/// Time between two checks of a nested acquisition that waits.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The server's limit of holders and waiters per response.
const INSPECT_MAX: i64 = 1_000;

/// The holders whose grants last until the code that starts an acquisition has finished.
pub(crate) struct EnclosingHolders {
    grants: Vec<Identity>,
    sessions: Vec<i64>,
}

impl EnclosingHolders {
    /// Collects the holders that could deadlock `waiter`: the given `sessions`, and the current
    /// task's own grants of the same lock or election.
    pub fn of(waiter: &Identity, sessions: &[i64], has_time_limit: bool) -> EnclosingHolders {
        // The task's own grants cannot deadlock a wait that times out.
        let mut grants = if has_time_limit { Vec::new() } else { enclosing() };
        grants.retain(|grant| grant.kind == waiter.kind && grant.name == waiter.name);
        EnclosingHolders { grants, sessions: sessions.to_vec() }
    }

    fn contains(&self, session: i64, owner: &str) -> bool {
        self.sessions.contains(&session)
            || self.grants.iter().any(|grant| grant.session.id() == session && grant.owner == owner)
    }

    /// Polls the server, and returns a [`DEADLOCK`] error if an enclosing holder blocks `waiter`.
    /// Never completes if there is no deadlock.
    pub async fn detect_deadlock(self, waiter: &Identity) -> Error {
        while !self.grants.is_empty() || !self.sessions.is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;

            match self.check_deadlock(waiter).await {
                Ok(Deadlock::Found) => {
                    let text = format!(
                        "waiting for {} would deadlock: the caller already holds it, and it is not reentrant",
                        waiter.name
                    );
                    return Error::Refused { code: Code::FailedPrecondition, reason: DEADLOCK.into(), text };
                }
                // Check again after an outage, or if the waiter is not in the queue yet.
                Err(error) if error.is_transient() => {}
                Ok(Deadlock::Undecided) => {}
                // There is no deadlock, or the check is refused. The waiter simply keeps waiting.
                Ok(Deadlock::Absent) | Err(_) => break,
            }
        }
        std::future::pending().await
    }

    /// Asks the server whether an enclosing holder blocks `waiter`.
    async fn check_deadlock(&self, waiter: &Identity) -> Result<Deadlock, Error> {
        match waiter.kind {
            Kind::Term => self.check_election(waiter).await,
            Kind::Lock => self.check_lock(waiter).await,
        }
    }

    /// Asks the server whether an enclosing holder leads the election that `waiter` campaigns in.
    async fn check_election(&self, waiter: &Identity) -> Result<Deadlock, Error> {
        let state = waiter.session.client().election(&waiter.name).leader().await?;
        // The term of a vacant election has ended, so its leader blocks no candidate.
        let leader = state.term.filter(|_| !state.vacant).and_then(|term| term.leader);
        let is_blocked = leader.is_some_and(|leader| self.contains(leader.session_id, &leader.id));
        Ok(if is_blocked { Deadlock::Found } else { Deadlock::Absent })
    }

    /// Asks the server whether an enclosing holder blocks `waiter` or a waiter ahead of it in the
    /// lock's queue. Returns [`Deadlock::Undecided`] if that depends on the queue, and `waiter` is
    /// not listed in it.
    async fn check_lock(&self, waiter: &Identity) -> Result<Deadlock, Error> {
        let client = waiter.session.client();
        let request = InspectLockRequest { name: waiter.name.clone(), limit: INSPECT_MAX };
        let mut state = client.admin().inspect_lock(request).await?;
        state.holders.retain(|holder| self.contains(holder.session_id, &holder.owner_id));
        // Only enclosing holders remain. A non-exclusive one may leave room for the waiter.
        match state.holders.first().map(LockHolder::mode) {
            None => return Ok(Deadlock::Absent),
            Some(LockMode::Exclusive) => return Ok(Deadlock::Found),
            Some(LockMode::Shared | LockMode::Permits) => {}
        }

        let Some(position) = state.waiters.iter().position(|queued| queued.owner_id == waiter.owner) else {
            return Ok(Deadlock::Undecided);
        };

        // The queue is served in order, so a blocked waiter ahead blocks this one too.
        let capacity = state.lock.map_or(0, |lock| lock.capacity);
        let mut requested = state.waiters[..=position].iter().flat_map(|queued| &queued.locks);
        let is_blocked =
            requested.any(|spec| spec.name == waiter.name && conflicts(spec, &state.holders, capacity));
        Ok(if is_blocked { Deadlock::Found } else { Deadlock::Absent })
    }
}

/// The result of one check for a deadlock.
enum Deadlock {
    Found,
    Absent,
    /// The waiter is not in the queue yet.
    Undecided,
}

/// Returns whether `requested` conflicts with the given non-exclusive `holders`, either because the
/// lock modes differ or because too few permits are left.
fn conflicts(requested: &LockSpec, holders: &[LockHolder], capacity: u32) -> bool {
    if holders.iter().any(|holder| holder.mode() != requested.mode()) {
        return true;
    }

    // A request for 0 permits counts as 1.
    let used: u32 = holders.iter().map(|holder| holder.permits).sum();
    requested.mode() == LockMode::Permits && used + requested.permits.max(1) > capacity
}
