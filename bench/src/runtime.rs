//! The load generator's async runtime.

use tokio::runtime::{Builder, Runtime};

use crate::failure::Failure;

/// Builds a Tokio runtime with `threads` workers. For one worker, uses the current-thread scheduler
/// to avoid the cost of handing requests between threads.
pub(crate) fn runtime(threads: u32) -> Result<Runtime, Failure> {
    let mut builder = if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    if threads > 1 {
        builder.worker_threads(threads as usize);
    }
    builder.enable_all().build().map_err(|error| Failure::setup(format!("cannot start the runtime: {error}")))
}
