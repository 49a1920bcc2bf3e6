//! Repeats requests through the restart of a member.

use std::time::{Duration, Instant};

use tenure_client::Error;

use crate::output::warn;

/// Time limit for retries while members cannot be reached.
const RETRY_TIMEOUT: Duration = Duration::from_mins(2);

/// Retries a request while no member responds, for at most `RETRY_TIMEOUT`, so that operators can
/// restart a member. The request must be idempotent.
pub async fn with_retries<T, A: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> A,
) -> Result<T, Error> {
    let started = Instant::now();
    let mut warned = false;

    loop {
        match request().await {
            Err(Error::Unavailable(text) | Error::Unknown(text)) if started.elapsed() < RETRY_TIMEOUT => {
                if !warned {
                    warn(&format!("{text}; retrying for up to {} s", RETRY_TIMEOUT.as_secs()));
                    warned = true;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}
