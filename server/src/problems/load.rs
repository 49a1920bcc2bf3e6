//! Describes the load on this member: the limits that it has reached, the time that applying takes,
//! and the largest prefixes and owners of leases.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_problems::prefixes::{LISTED_BYTES_MIN, LargestPrefixes};
use tenure_problems::{Code, Problem};
use tenure_proto::tenure::v1::{LargePrefix, LeaseOwner};
use tenure_state::{Interval, LeaseId};

use super::scan::Pace;
use crate::metrics::{Meters, Stopwatch};
use crate::node::{Node, Quota, View, WatchClass, Watches};
use crate::runtime::simulation;

/// Number of keys to read while holding the lock.
const KEYS_PER_STEP: usize = 1_024;
/// Least time over which the share of applying is measured, once the member has run for so long.
const APPLY_WINDOW: Duration = Duration::from_secs(5);
/// Leases from which a user is listed, and the length of that list.
const LISTED_LEASES_MIN: u64 = 1_000;
const LISTED_OWNERS_MAX: usize = 5;

type Largest = (Vec<LargePrefix>, Vec<LeaseOwner>);

pub struct Load {
    view: Arc<View>,
    quota: Quota,
    watches: Watches,
    meters: Arc<Meters>,
    /// Samples of the total time of applying, the oldest first.
    busy_times: Mutex<VecDeque<(Stopwatch, Duration)>>,
    /// Locked during a scan.
    pace: Arc<tokio::sync::Mutex<Pace>>,
    largest: Arc<Mutex<Largest>>,
}

impl Load {
    pub fn new(node: &Node) -> Load {
        Load {
            view: node.view.clone(),
            quota: node.quota.clone(),
            watches: node.watches.clone(),
            meters: node.meters.clone(),
            busy_times: Mutex::default(),
            pace: Arc::default(),
            largest: Arc::default(),
        }
    }

    /// Returns the problems of the limits that the member with this name has reached.
    pub fn problems(&self, name: &str) -> impl Iterator<Item = Problem> {
        let refused = WatchClass::ALL.into_iter().filter(|class| self.watches.is_refusing(*class));
        let refused: Vec<&str> = refused
            .map(|class| match class {
                WatchClass::Keys => "watches of keys",
                WatchClass::Recipes => "waits for locks, elections and services",
            })
            .collect();
        let exhausted = (!refused.is_empty()).then(|| {
            Problem::new(Code::WatchesExhausted, name, format!("refuses further {}", refused.join(", and ")))
        });

        let predicate = "has compacted history within its retention, because it lacked room";
        let cut = self.quota.has_cut_retention().then(|| Problem::new(Code::RetentionCut, "", predicate));
        exhausted.into_iter().chain(cut)
    }

    /// Takes a sample, and returns the share of the last seconds that applying has taken, in percent.
    pub fn applying_percent(&self) -> u32 {
        let busy_time = self.meters.apply.busy_time();
        let mut samples = self.busy_times.lock();
        if samples.back().is_none_or(|(age, _)| age.elapsed() >= APPLY_WINDOW / 2) {
            samples.push_back((Stopwatch::start(), busy_time));
        }
        while samples.get(1).is_some_and(|(age, _)| age.elapsed() >= APPLY_WINDOW) {
            samples.pop_front();
        }

        let share = |(age, before): &(Stopwatch, Duration)| {
            busy_time.saturating_sub(*before).div_duration_f64(age.elapsed().max(APPLY_WINDOW))
        };
        (100.0 * samples.front().map_or(0.0, share)).min(100.0) as u32
    }

    /// Returns the result of [`scan`]. If that does not end within `patience`, the previous one counts.
    pub async fn largest(&self, patience: Duration) -> Largest {
        let refresh = async {
            // An owned guard, because the blocking task keeps running if the request is cancelled.
            let mut pace = self.pace.clone().lock_owned().await;
            let (view, quota, largest) = (self.view.clone(), self.quota.clone(), self.largest.clone());
            let scan = move || {
                let found = scan(&view, &quota);
                *largest.lock() = found;
            };
            if pace.is_due() {
                let _ = simulation::blocking(move || pace.run(scan)).await;
            }
        };
        let _ = tokio::time::timeout(patience, refresh).await;
        self.largest.lock().clone()
    }
}

/// Returns the largest prefixes, and then the users with the most leases.
fn scan(view: &View, quota: &Quota) -> Largest {
    if view.machine().memory_use().total() + view.quota_bytes() < LISTED_BYTES_MIN {
        return Largest::default();
    }

    let memory_limit = view.machine().members().memory_bytes_max().unwrap_or(quota.own_memory_bytes());
    let mut largest = LargestPrefixes::new(memory_limit, quota.bytes_max().unwrap_or(u64::MAX));
    visit_keys(view, &[], |key, is_live, memory_bytes, stored_bytes| {
        largest.add(key, is_live, memory_bytes, stored_bytes)
    });
    let mut prefixes = largest.finish();

    // A prefix without a separator may also begin keys of other groups, which its deletion would remove too.
    for large in prefixes.iter_mut().filter(|large| !large.prefix.ends_with(['/', ':'])) {
        *large = LargePrefix { prefix: std::mem::take(&mut large.prefix), ..LargePrefix::default() };
        visit_keys(view, large.prefix.clone().as_bytes(), |_, is_live, memory_bytes, stored_bytes| {
            large.keys += u64::from(is_live);
            large.memory_bytes += memory_bytes;
            large.stored_bytes += stored_bytes;
        });
    }
    (prefixes, lease_owners(view))
}

/// Calls `visit` for each key with this prefix: whether it exists, and the memory and the space that it counts for.
fn visit_keys(view: &View, prefix: &[u8], mut visit: impl FnMut(&[u8], bool, u64, u64)) {
    let mut rest = Some(Interval::From(prefix.into()));
    while let Some(interval) = rest {
        let machine = view.machine();
        let mut keys = machine.index().range(&interval).take_while(|(key, _)| key.starts_with(prefix));
        for (key, history) in keys.by_ref().take(KEYS_PER_STEP) {
            let (memory_bytes, stored_bytes) = history.counted_bytes(key);
            visit(key, history.live().is_some(), memory_bytes, stored_bytes);
        }
        rest = keys.next().map(|(key, _)| Interval::From(key[..].into()));
    }
}

fn lease_owners(view: &View) -> Vec<LeaseOwner> {
    let mut counts: BTreeMap<Box<str>, u64> = BTreeMap::new();
    let mut rest = Some(LeaseId(i64::MIN));
    while let Some(first) = rest {
        let machine = view.machine();
        let mut leases = machine.leases().iter_from(first);
        for (_, lease) in leases.by_ref().take(KEYS_PER_STEP) {
            if let tenure_state::LeaseOwner::User(user) = &lease.owner {
                *counts.entry(user.clone()).or_default() += 1;
            }
        }
        rest = leases.next().map(|(id, _)| id);
    }

    let many = counts.into_iter().filter(|(_, leases)| *leases >= LISTED_LEASES_MIN);
    let mut owners: Vec<_> = many.map(|(user, leases)| LeaseOwner { user: user.into(), leases }).collect();
    owners.sort_by_key(|owner| std::cmp::Reverse(owner.leases));
    owners.truncate(LISTED_OWNERS_MAX);
    owners
}
