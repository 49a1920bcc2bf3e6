//! Reads the keys that Patroni writes below `NAMESPACE/SCOPE/`:
//!
//! | key            | value                                                              |
//! |----------------|--------------------------------------------------------------------|
//! | `initialize`   | exists once the cluster is created                                 |
//! | `leader`       | the name of the node that holds the leader lock                    |
//! | `members/NAME` | JSON with the node's `conn_url`, `role`, `state` and `tags`        |
//!
//! The last two are attached to the node's lease, so they disappear with a failed node.
//!
//! The scope `pg_main` also resolves as `pg-main`, and group 0 of the Citus cluster `demo` is
//! `primary.0.demo.service.tenure`. If a registered service has the name of a scope, the names with
//! a role belong to Patroni, and all others to the service.

use serde_json::Value;

use super::target::Target;

/// The keys of which at least one exists in every scope that has a cluster.
pub const SCOPE_KEYS: [&str; 2] = ["initialize", "leader"];

/// The role of a node. The names are the tags that Patroni registers in Consul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    Replica,
    /// The leader of a standby cluster, which accepts no writes.
    StandbyLeader,
}

impl Role {
    /// Parses a DNS label, or the role in a node's key. Patroni before version 4 writes `master`.
    pub fn parse(text: &str) -> Option<Role> {
        match text {
            "primary" | "master" => Some(Role::Primary),
            "replica" => Some(Role::Replica),
            "standby-leader" | "standby_leader" => Some(Role::StandbyLeader),
            _ => None,
        }
    }
}

/// Returns the role and address of a node, or `None` if it should receive no connections.
pub fn parse_node(name: &str, json: &[u8], holds_lock: bool) -> Option<(Role, Target)> {
    let node: Value = serde_json::from_slice(json).ok()?;
    let role = Role::parse(node["role"].as_str()?)?;

    // The role and the lock must agree. A deposed primary reports its old role until it notices,
    // and a new leader is read-only until it is promoted.
    let is_available = match role {
        Role::Primary | Role::StandbyLeader => holds_lock,
        Role::Replica => !holds_lock && !is_set(&node["tags"]["noloadbalance"]),
    };
    if !is_available || node["state"] != "running" {
        return None;
    }

    let target = Target::of_address(node["conn_url"].as_str()?)?;
    Some((role, Target { texts: vec![format!("id={name}")], ..target }))
}

/// Returns whether a tag is true for Patroni, which treats any non-empty string as true.
fn is_set(tag: &Value) -> bool {
    !(tag.is_null() || *tag == false || *tag == 0 || *tag == "")
}
