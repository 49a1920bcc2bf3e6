//! Leader priorities, in the layout of two sites and a small third machine.

use serde_json::json;
use tenure_harness::{Cluster, Server, eventually};

use super::support::{TIMEOUT, call, has_key, write_key};

const PRIMARY: usize = 0;
const SECONDARY: usize = 1;
const SMALL: usize = 2;
const TRANSFER: &str = "transferring leadership to a voter with a higher priority";

/// Starts the members with the priorities 2, 1 and the default.
fn two_sites() -> Cluster {
    let mut cluster = Cluster::prepared(3, &["--election-timeout=500", "--heartbeat-interval=50"]);
    cluster.members[PRIMARY].launch.extra_flags.push("--leader-priority=2".to_owned());
    cluster.members[SECONDARY].launch.extra_flags.push("--leader-priority=1".to_owned());
    cluster.start_members(&[PRIMARY, SECONDARY, SMALL]);
    cluster
}

fn wait_until_leading(member: &Server) {
    eventually("the preferred member to lead", 3 * TIMEOUT, || {
        let status = call(member, "/v3/maintenance/status", &json!({}));
        (status["leader"] == status["header"]["member_id"]).then_some(())
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn leadership_follows_the_priorities_across_a_restart() {
    let mut cluster = two_sites();
    wait_until_leading(&cluster.members[PRIMARY]);

    cluster.members[PRIMARY].stop();
    wait_until_leading(&cluster.members[SECONDARY]);

    cluster.members[PRIMARY].restart();
    wait_until_leading(&cluster.members[PRIMARY]);
    assert!(!cluster.members[PRIMARY].log().contains(TRANSFER));
}

#[test]
fn low_priority_voter_leads_until_the_preferred_voter_catches_up() {
    let mut cluster = two_sites();
    cluster.members[SECONDARY].stop();
    write_key(&cluster.members[PRIMARY]);
    cluster.members[PRIMARY].kill();

    // Only the small machine has the key, so only it can win the election.
    cluster.members[SECONDARY].restart();
    assert!(has_key(&cluster.members[SECONDARY]));

    wait_until_leading(&cluster.members[SECONDARY]);
    assert!(has_key(&cluster.members[SECONDARY]));
}
