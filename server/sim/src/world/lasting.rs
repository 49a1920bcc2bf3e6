//! Checks progress while faults last. A minority stays dead, and the others have slow disks and slow
//! links, and may be unable to look up names or to open connections. They are a quorum that could
//! work, so they must elect a leader, grant leases and locks, and renew promptly. A check after the
//! repair would miss a cluster that only waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_harness::history::{Outcome, Request, Response};
use tokio::time::{sleep, timeout};

use super::{Load, RECOVERY_TIMEOUT_MS, Violation, World};
use crate::applications::Applications;
use crate::execute;
use crate::faults::Fault;
use crate::member::{CrashKind, ELECTION, HUNG, Member, MemberHandles};
use crate::network::{Block, NameServer};

/// Longer than any run.
const FOREVER_MS: u64 = 1 << 40;
/// Up to two election timeouts. From three on, a member reports its disk as hung.
const SYNC_MS_MAX: u64 = 1_000;
/// With slower syncs, an application's session may end before it has got a lock.
const LOCKING_SYNC_MS_MAX: u64 = 300;
/// Maximum delay of a link in one direction.
const DELAY_MS_MAX: u64 = 40;
/// Covers an election and a few timeouts of requests with the slowest syncs, and one round of a probe.
const PROGRESS_TIMEOUT_MS: u64 = 30_000;
/// The longest TTL without checkpoints in the simulator, and a renewal far beyond its first third.
const TTL_S: i64 = 3;
const RENEWAL_PAUSE: Duration = Duration::from_millis(2_300);
/// A follower's batch of renewals takes one round trip to the leader, and up to two for the leader's
/// running round and its own. A renewal may first wait for the previous batch.
const RENEWAL_ROUND_TRIPS: u64 = 6;

/// The unmet condition of each member's probe. A member is removed once its probe has succeeded.
type Lacking = Arc<Mutex<BTreeMap<usize, String>>>;

impl World {
    /// Replaces the random faults by lasting ones, and waits until the quorum has shown its progress.
    pub(super) fn check_progress_under_lasting_faults(&mut self) -> Result<(), Violation> {
        self.faults.repair_all(self.now_ms, &mut self.members, &self.network);
        self.run_until("recover", RECOVERY_TIMEOUT_MS, Load::On, World::check_members_vote)?;

        // The minority dies at a random moment of the slow writes.
        let (minority, quorum) = self.choose_minority();
        let (sync_ms, round_trip_ms) = self.slow_down(&quorum);
        self.hinder_new_connections(&quorum);
        for _ in 0..self.rng.below(2 * SYNC_MS_MAX) {
            self.tick(Load::On)?;
        }
        for member in minority {
            let fault = self.random_death(member);
            self.inject_lasting(&fault);
        }

        let renewal_limit = (ELECTION / 2).max(Duration::from_millis(RENEWAL_ROUND_TRIPS * round_trip_ms));
        let lacking = Lacking::default();
        for member in quorum.iter().map(|index| &self.members[*index]) {
            let handles = member.handles().expect("every member serves");
            lacking.lock().insert(member.index, "no response".to_owned());
            member.spawn(probe(handles, member.index, renewal_limit, lacking.clone()));
        }

        let since_ms = self.now_ms;
        let needs_lock = sync_ms <= LOCKING_SYNC_MS_MAX;
        self.run_until("make progress under lasting faults", PROGRESS_TIMEOUT_MS, Load::On, |world| {
            if let Some((member, reason)) = lacking.lock().first_key_value() {
                return Err(format!("member {}: {reason}", member + 1));
            }
            if needs_lock && world.applications_starve(since_ms) {
                return Err("no application has got a lock".to_owned());
            }
            Ok(())
        })
    }

    /// Checks that all members serve, are connected, and know each other as voters. A replaced member
    /// serves before its promotion, and until then the others tolerate fewer failures.
    fn check_members_vote(&self) -> Result<(), String> {
        self.check_members_serve()?;
        if self.applications.as_ref().is_some_and(Applications::is_replacing_member) {
            return Err("a member is being replaced".to_owned());
        }

        for member in &self.members {
            let voters = member.handles().map_or(0, |handles| handles.consensus.roster().voters().count());
            if voters < self.members.len() {
                return Err(format!("member {} knows only {voters} voters", member.index + 1));
            }

            let others = self.members.iter().filter(|other| other.index != member.index);
            let mut ids = others.filter_map(|other| Some(other.identity.as_ref()?.member.0));
            if member.with_handles(|handles| ids.all(|id| handles.peers.is_connected(id))) != Some(true) {
                return Err(format!("member {} lacks a connection", member.index + 1));
            }
        }
        Ok(())
    }

    /// Returns the largest minority, which usually includes the leader, and the other members.
    fn choose_minority(&mut self) -> (Vec<usize>, Vec<usize>) {
        let count = self.members.len();
        let leader = self.members.iter().position(Member::is_leader).filter(|_| self.rng.below(4) > 0);
        let first = leader.unwrap_or_else(|| self.rng.below(count as u64) as usize);

        let mut minority: Vec<usize> = (0..count).map(|offset| (first + offset) % count).collect();
        let quorum = minority.split_off((count - 1) / 2);
        (minority, quorum)
    }

    /// Slows most disks and some links of `quorum`. Returns upper bounds on its syncs and its round trips.
    fn slow_down(&mut self, quorum: &[usize]) -> (u64, u64) {
        let mut longest_delay_ms = 0;
        let slowest_ms = 1 + self.rng.below(SYNC_MS_MAX);
        for member in quorum.iter().copied() {
            let sync_ms = match self.rng.below(4) {
                0 => 0,
                1 => self.rng.below(slowest_ms),
                _ => slowest_ms,
            };
            self.inject_lasting(&Fault::SlowSyncs { member, sync_ms });

            let to = quorum[self.rng.below(quorum.len() as u64) as usize];
            let max_ms = 1 + self.rng.below(DELAY_MS_MAX);
            if to != member {
                longest_delay_ms = longest_delay_ms.max(max_ms);
                let delay_ms = (max_ms / 2, max_ms);
                self.inject_lasting(&Fault::Delay { from: member, to, delay_ms, ms: FOREVER_MS });
            }
        }
        (slowest_ms, 2 * longest_delay_ms)
    }

    /// In half of the runs, keeps `quorum` from looking up names or from opening connections.
    fn hinder_new_connections(&mut self, quorum: &[usize]) {
        let choice = self.rng.below(8);
        for member in quorum.iter().copied() {
            self.inject_lasting(&match choice {
                0 => Fault::Lookups { member, name_server: NameServer::Slow },
                1 => Fault::Lookups { member, name_server: NameServer::Failing },
                2 => Fault::Firewall { member, block: Block::Drop },
                3 => Fault::Firewall { member, block: Block::Reject },
                _ => return,
            });
        }
    }

    fn random_death(&mut self, member: usize) -> Fault {
        match self.rng.below(5) {
            0 => Fault::Crash { member, kind: CrashKind::Killed, down_ms: FOREVER_MS },
            1 => {
                let kind = CrashKind::PowerCut { seed: self.rng.next_u64() };
                Fault::Crash { member, kind, down_ms: FOREVER_MS }
            }
            2 => Fault::Freeze { member, ms: FOREVER_MS },
            3 => Fault::Isolate { member, ms: FOREVER_MS },
            _ => Fault::SlowDisk { member, max_ms: HUNG, ms: FOREVER_MS },
        }
    }

    fn inject_lasting(&mut self, fault: &Fault) {
        self.faults.inject(fault, self.now_ms, &mut self.members, &self.network);
        self.faults_injected += 1;
        self.trace(&format!("lasting: {fault}"));
    }

    /// Returns whether applications wait for locks, and none has begun to act since `since_ms`.
    fn applications_starve(&self, since_ms: u64) -> bool {
        let Some(applications) = &self.applications else { return false };
        let record = applications.record();

        let has_waiter = record.waits.keys().any(|(pid, _)| record.is_live(*pid));
        has_waiter && record.holdings.last().is_none_or(|holding| holding.requested.ms < since_ms)
    }
}

/// Repeats rounds on one member until one succeeds, and keeps the last failure in `lacking`.
async fn probe(handles: MemberHandles, member: usize, renewal_limit: Duration, lacking: Lacking) {
    while let Err(reason) = hold_lease(&handles, renewal_limit).await {
        lacking.lock().insert(member, reason);
        sleep(ELECTION).await;
    }
    lacking.lock().remove(&member);
}

/// Gets a lease, and renews it at once and then late. The late renewal must not wait for a disk.
async fn hold_lease(handles: &MemberHandles, renewal_limit: Duration) -> Result<(), String> {
    let lease = match execute::run(handles, Request::Grant { lease: 0, ttl_s: TTL_S }).await {
        Outcome::Done(_, Response::Granted { lease, .. }) => lease,
        other => {
            return Err(format!(
                "a grant failed with {other:?}, {:?}",
                *handles.consensus.leadership().borrow()
            ));
        }
    };
    let renew = async || match execute::run(handles, Request::Renew { lease }).await {
        Outcome::Done(_, Response::Renewed { ttl_s: TTL_S }) => Ok(()),
        other => Err(format!("a renewal failed with {other:?}")),
    };

    renew().await?;
    sleep(RENEWAL_PAUSE).await;
    timeout(renewal_limit, renew()).await.map_err(|_| "a late renewal was slow".to_owned())?
}
