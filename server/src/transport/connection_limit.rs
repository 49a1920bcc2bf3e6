//! Refuses client connections when the remaining file descriptors are needed for data and for the
//! other members.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use super::traffic::Traffic;
use crate::metrics::Stopwatch;
use crate::process::open_files;

const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Decides which connections a listener keeps.
pub struct ConnectionLimit {
    traffic: Arc<Traffic>,
    last_warning: Option<Stopwatch>,
}

impl ConnectionLimit {
    /// Creates the check for one listener. `traffic` counts the refused connections.
    pub fn new(traffic: Arc<Traffic>) -> ConnectionLimit {
        ConnectionLimit { traffic, last_warning: None }
    }

    /// Returns false if the connection uses a reserved file descriptor. The caller must then close
    /// the connection immediately, so that the client fails over to another member.
    pub fn admits(&mut self, connection: &impl AsRawFd) -> bool {
        // Read each time, because operators can raise the limit of a running process (prlimit).
        let limit = open_files::limit();
        let first_reserved = open_files::first_reserved(limit);
        let descriptor = u64::try_from(connection.as_raw_fd()).unwrap_or(u64::MAX);
        if descriptor < first_reserved {
            return true;
        }

        self.traffic.count_refused();
        if self.last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL) {
            self.last_warning = Some(Stopwatch::start());
            tracing::warn!(
                open = first_reserved,
                limit,
                refused = self.traffic.refused(),
                "refusing client connections: the open file limit of {limit} is nearly reached, and the rest is \
                 reserved for storage and peers; raise the limit (LimitNOFILE in a systemd unit, ulimit -Hn in a shell)"
            );
        }
        false
    }
}
