//! Measures a time span, with the CPU time that the servers and the load generator used in it.

use std::time::{Duration, Instant};

use crate::failure::Failure;
use crate::process::Sample;

/// The measurements of a time span.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) elapsed: Duration,
    pub(crate) client_cpu: Duration,
    /// CPU time of the server processes in the span, and their memory at its end. `None` if the
    /// processes are unknown.
    pub(crate) server: Option<Sample>,
}

/// A running measurement.
pub(crate) struct Meter {
    start: Instant,
    server_pids: Vec<u32>,
    client: Sample,
    server: Option<Sample>,
}

impl Meter {
    /// Starts measuring. Elapsed time counts from `start` but CPU time from now, so `start` must be
    /// recent.
    pub(crate) fn begin(start: Instant, server_pids: &[u32]) -> Result<Self, Failure> {
        let client = Sample::of_self()?;
        let server = sample(server_pids)?;
        Ok(Self { start, server_pids: server_pids.to_vec(), client, server })
    }

    /// Returns the time and CPU time used since the start, and the servers' current memory.
    pub(crate) fn end(self) -> Result<Usage, Failure> {
        let elapsed = self.start.elapsed();
        let server = match (self.server, sample(&self.server_pids)?) {
            (Some(before), Some(after)) => {
                Some(Sample { cpu: after.cpu.saturating_sub(before.cpu), ..after })
            }
            _ => None,
        };

        let client_cpu = Sample::of_self()?.cpu.saturating_sub(self.client.cpu);
        Ok(Usage { elapsed, client_cpu, server })
    }
}

fn sample(server_pids: &[u32]) -> Result<Option<Sample>, Failure> {
    if server_pids.is_empty() { Ok(None) } else { Sample::of(server_pids).map(Some) }
}
