//! Decides how long a command without a wait limit keeps trying. A service manager gives up on a
//! process that keeps exiting at once, so that nothing would run after an outage.

use std::time::{Duration, Instant};

use tenure_client::{Error, ReplaceableSession};

use crate::failure::Failure;
use crate::output::warn;

/// Average pause during an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(500);
/// Average pause after a refusal, which the server may have to audit or delay.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);

pub struct Patience {
    ttl: Duration,
    /// Otherwise it keeps trying for ever.
    is_limited: bool,
    started: Instant,
    /// A candidate also outlasts the refusals that an operator can repair.
    is_candidate: bool,
    /// The refusal that was printed last. The inner `None` stands for an outage, whose message varies.
    reported: Option<Option<String>>,
    /// The failure of the previous attempt, if a member responded.
    last_refusal: Option<Failure>,
}

impl Patience {
    /// Tries for `ttl`, so that wrong endpoints are still reported, and without a limit once a session
    /// has been opened. Only a candidate outlasts a missing permission, because the cluster reports that.
    pub fn new(ttl: Duration) -> Patience {
        Patience {
            ttl,
            is_limited: true,
            started: Instant::now(),
            is_candidate: false,
            reported: None,
            last_refusal: None,
        }
    }

    pub fn of_candidate(ttl: Duration) -> Patience {
        Patience { is_candidate: true, ..Patience::new(ttl) }
    }

    /// Tries without a limit, for a service that is of use as soon as the cluster responds.
    pub fn unlimited() -> Patience {
        Patience { is_limited: false, ..Patience::new(Duration::MAX) }
    }

    /// Repeats the opening of the first session.
    pub async fn open<T>(&mut self, open: impl AsyncFn() -> Result<T, Error>) -> Result<T, Failure> {
        loop {
            let error = match open().await {
                Err(error) if self.outlasts(&error) => error,
                result => return Ok(result?),
            };

            let is_admitted =
                |code| matches!(code, tonic::Code::ResourceExhausted | tonic::Code::PermissionDenied);
            if self.is_candidate && matches!(error, Error::Refused { code, .. } if is_admitted(code)) {
                self.is_limited = false;
            }

            // Only an exit stops the rollout of a wrong password.
            if self.is_limited && error.is_unauthorized() && !is_denied(&error) {
                return Err(error.into());
            }
            self.pause(error.into()).await?;
        }
    }

    /// Pauses before the next wait in `session`, or returns `error` if waiting again cannot help.
    pub async fn keep_waiting(&mut self, session: &ReplaceableSession, error: Error) -> Result<(), Error> {
        let has_lapsed = matches!(error, Error::Lost(_));
        if session.check().is_err() || !(has_lapsed || self.outlasts(&error)) {
            return Err(error);
        }

        self.is_limited = !self.is_candidate && is_denied(&error);
        self.pause(error.clone().into()).await.map_err(|_| error)
    }

    /// Prints a new cause and pauses, or returns `failure` once the limit has passed. One lost response
    /// does not hide the refusal before it.
    pub async fn pause(&mut self, failure: Failure) -> Result<(), Failure> {
        if self.is_limited && self.started.elapsed() >= self.ttl {
            return Err(self.last_refusal.take().filter(|_| failure.had_no_response()).unwrap_or(failure));
        }

        let refusal = (!failure.had_no_response()).then(|| failure.message());
        let pause = if refusal.is_some() { REFUSAL_PAUSE } else { OUTAGE_PAUSE };
        if self.reported.as_ref() != Some(&refusal) {
            let limit = if self.is_limited { format!(" for {:?}", self.ttl) } else { String::new() };
            warn(&format!("retrying{limit}: {}", failure.message()));
            self.reported = Some(refusal);
        }

        self.last_refusal = (!failure.had_no_response()).then_some(failure);

        // The jitter spreads out machines that have started together.
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
        Ok(())
    }

    fn outlasts(&self, error: &Error) -> bool {
        if self.is_candidate {
            return error.is_temporary() || error.is_unauthorized();
        }
        // The limit of a lock's queue exists to turn callers away.
        (error.is_temporary() && error.reason() != "QUEUE_FULL") || is_denied(error)
    }
}

fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Refused { code: tonic::Code::PermissionDenied, .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lost_response_at_the_limit_reports_the_refusal_before_it() {
        let mut patience = Patience::new(Duration::MAX);
        patience.pause(Failure::not_acquired("in use")).await.unwrap();

        patience.ttl = Duration::ZERO;
        let lost = Error::Unknown("timed out".into());
        assert!(patience.pause(lost.into()).await.unwrap_err().is_not_acquired());
    }
}
