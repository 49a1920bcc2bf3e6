//! openraft's configuration, derived from this member's options.

use std::sync::Arc;
use std::time::Duration;

use openraft::SnapshotPolicy;

use super::{Options, StartError};

/// Minimum number of entries purged at a time. Purging one by one would write a record for each.
const PURGE_BATCH_SIZE: u64 = 1_024;
/// Maximum number of entries in one message to a peer. Their bytes are bounded too, in `log.rs`.
const MESSAGE_ENTRIES_MAX: u64 = 4_096;
/// Maximum time for installing a snapshot on a follower that has received all of it. openraft asks
/// `network.rs` to give up after three quarters of this.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum number of commits that wait for apply. openraft sends no heartbeats while this queue is
/// full, so it is far larger than the number of proposals that a leader admits.
const UNAPPLIED_COMMITS_MAX: u64 = 1 << 20;

/// Builds openraft's configuration from etcd's heartbeat interval and election timeout.
///
/// An openraft follower campaigns after `election_timeout_max` (the leader lease) plus a random
/// time between `election_timeout_min` and `election_timeout_max`. The two values are chosen so
/// that the earliest election starts one etcd election timeout after a missed heartbeat, with a
/// quarter of that timeout as jitter.
pub fn config(options: &Options) -> Result<Arc<openraft::Config>, StartError> {
    // A heartbeat may be late by up to a quarter of its interval.
    let heartbeat_gap_ms = options.heartbeat_ms * 5 / 4;
    let earliest_election_ms = options.election_ms + heartbeat_gap_ms;
    let jitter_ms = options.election_ms / 4;
    // The earliest election is at `max + min`, which is `2 * min + jitter`. The minimum must also
    // outlast the gap between two heartbeats.
    let timeout_min_ms = ((earliest_election_ms - jitter_ms) / 2).max(heartbeat_gap_ms + 1);

    let config = openraft::Config {
        cluster_name: "tenure".into(),
        heartbeat_interval: options.heartbeat_ms,
        heartbeat_min_interval: None,
        election_timeout_min: timeout_min_ms,
        election_timeout_max: timeout_min_ms + jitter_ms,
        enable_pre_vote: Some(options.pre_vote),
        // A restarted leader must be elected again: the state that it had applied was not yet
        // durable in the store.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        // `monitor.rs` suspends heartbeats instead. openraft would do so as soon as its lease ends.
        quorum_loss_probe_interval: None,
        state_machine_channel_size: Some(UNAPPLIED_COMMITS_MAX),
        max_payload_entries: MESSAGE_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        max_in_snapshot_log_to_keep: options.kept_entries,
        purge_batch_size: PURGE_BATCH_SIZE,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT.as_millis() as u64,
        ..openraft::Config::default()
    };
    Ok(Arc::new(config.validate().map_err(StartError::new)?))
}
