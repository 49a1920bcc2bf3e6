//! Describes where a cluster comes from and how much it holds, so that an operator can tell a
//! recovered cluster from an old or an empty one.

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use super::overview::Cluster;
use crate::duration::{format_duration, now_unix_ms};
use crate::output::format_bytes;

/// The facts about one cluster. Each is `None` if no member reports it.
pub struct Summary<'a> {
    cluster: &'a Cluster,
    origin: Option<&'a str>,
    source: Option<String>,
    began_unix_s: Option<u64>,
    keys: Option<u64>,
    revision: Option<i64>,
}

impl<'a> Summary<'a> {
    pub fn new(cluster: &'a Cluster) -> Summary<'a> {
        // A data directory that joined under version 0.3.0 records no recovery, and so gives the time 0.
        let origins = cluster.reports().filter_map(|(_, report)| report.health()?.origin.as_ref());
        let origin = origins.max_by_key(|origin| origin.unix_s);
        let newest =
            cluster.reports().map(|(_, report)| report).max_by_key(|report| report.status.raft_applied_index);

        Summary {
            cluster,
            origin: origin.map(|origin| origin.kind.as_str()),
            source: origin.filter(|origin| origin.source != 0).map(|origin| format!("{:x}", origin.source)),
            began_unix_s: origin.map(|origin| origin.unix_s).filter(|unix_s| *unix_s > 0),
            keys: newest.and_then(|report| Some(report.health()?.keys)),
            revision: newest.and_then(|report| Some(report.status.header.as_ref()?.revision)),
        }
    }

    pub fn to_json(&self) -> Value {
        json!({
            "id": format!("{:x}", self.cluster.cluster_id),
            "origin": self.origin,
            "source": self.source,
            "beganAt": self.began_unix_s,
            "keys": self.keys,
            "revision": self.revision,
        })
    }
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = match self.origin {
            Some("flags") => "created by empty members, no recovery recorded",
            Some("init") => "created by `tenure init`",
            Some("restore") => "restored",
            Some("force") => "continued by --force-new-cluster",
            _ => "origin unknown",
        };
        write!(f, "cluster {:x}: {origin}", self.cluster.cluster_id)?;

        if let Some(source) = &self.source {
            write!(f, " from cluster {source}")?;
        }
        if let Some(unix_s) = self.began_unix_s {
            let age_s = (now_unix_ms().unsigned_abs() / 1_000).saturating_sub(unix_s);
            write!(f, ", {} ago", format_duration(Duration::from_secs(age_s)))?;
        }
        if let Some((keys, revision)) = self.keys.zip(self.revision) {
            write!(f, "; keys: {keys}, revision: {revision}")?;
        }
        Ok(())
    }
}

/// Describes the disk use of the member whose files are largest.
pub fn describe_disk_use(cluster: &Cluster) -> Option<String> {
    let sizes = cluster
        .reports()
        .filter_map(|(_, report)| Some((report.health()?.file_bytes, report.status.db_size.unsigned_abs())));
    let (files, data) = sizes.max()?;
    Some(format!("disk use per member: up to {} for {} of data", format_bytes(files), format_bytes(data)))
}
