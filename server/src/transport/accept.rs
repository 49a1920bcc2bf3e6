//! Handles failures to accept a connection, which are usually caused by a lack of file descriptors.

use std::io::{self, ErrorKind};
use std::time::Duration;

/// Delay before the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of failures for each warning: those of one minute.
const FAILURES_PER_WARNING: u32 = 600;

/// Failures of one listener.
#[derive(Debug)]
pub struct AcceptFailures {
    peer_kind: &'static str,
    count: u32,
}

impl AcceptFailures {
    /// Creates a failure counter. `peer_kind` completes the warning "cannot accept … connection".
    pub fn new(peer_kind: &'static str) -> AcceptFailures {
        AcceptFailures { peer_kind, count: 0 }
    }

    /// Sleeps after a failed `accept`, and logs a rate-limited warning.
    pub async fn back_off(&mut self, error: &io::Error) {
        // The error affects only one connection, so the next can be accepted immediately.
        if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) {
            return;
        }

        if self.count.is_multiple_of(FAILURES_PER_WARNING) {
            tracing::warn!(
                "cannot accept {} connection: {error}; raise the limit of open files (ulimit -n)",
                self.peer_kind
            );
        }

        self.count = self.count.wrapping_add(1);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
