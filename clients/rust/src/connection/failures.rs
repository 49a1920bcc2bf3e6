//! The failed attempts of one call. They decide the pause before the next attempt, and the caller's
//! error.

use std::collections::BTreeMap;
use std::time::Duration;

use super::backoff::Backoff;
use super::error::{Error, Fault};
use super::pool::{Pool, Route};

const RESERVE_MAX: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Failures {
    count: usize,
    backoff: Backoff,
    /// An attempt may have been executed.
    outcome_unknown: bool,
    /// For each endpoint, the number of failures that no retry removes: another cluster, or a
    /// rejected TLS handshake.
    rejections: BTreeMap<String, usize>,
    /// The description of the latest of these.
    last_rejection: Option<String>,
    /// A voter may serve the call later, so a learner's refusal is not final.
    expects_voter: bool,
    /// A learner has responded, so the cluster exists, and there are other addresses to wait for.
    has_found_cluster: bool,
}

impl Failures {
    /// Starts the record of a call. A caller with a wait limit also waits for a voter to appear.
    pub fn new(has_wait_limit: bool) -> Failures {
        Failures { expects_voter: has_wait_limit, ..Failures::default() }
    }

    /// Records a failed attempt, and returns the pause before the next one. Fails if every address
    /// has rejected the call.
    pub fn record(&mut self, pool: &Pool, route: Route, fault: &Fault) -> Result<Duration, Error> {
        self.count += 1;
        self.outcome_unknown |= matches!(fault, Fault::Lost(_) | Fault::Busy { may_be_executed: true, .. });
        // Behind a name or a load balancer, voters that are down cause no fault of their own.
        self.expects_voter |= !matches!(fault, Fault::Unsuitable(_))
            || pool.member(route).dialer.address_count() > 1
            || pool.was_served();
        self.has_found_cluster |= matches!(fault, Fault::Unsuitable(_)) && pool.round_len() > 1;

        if let Fault::WrongCluster { text, .. } | Fault::Untrusted(text) = fault {
            *self.rejections.entry(pool.member(route).address.clone()).or_default() += 1;
            self.last_rejection = Some(text.clone());
            match fault {
                _ if !self.is_rejected_everywhere(pool) => {}
                Fault::WrongCluster { .. } => {
                    return Err(pool.pin.stranded().unwrap_or_else(|| Error::cluster_changed(text.clone())));
                }
                // Certificates that have worked may be in the middle of a rotation.
                _ if pool.was_served() => {}
                _ => return Err(Error::Untrusted(text.clone())),
            }
        }

        // Try the next member immediately, and back off only after a full round of failures.
        let must_pause = matches!(fault, Fault::Busy { .. }) || self.count.is_multiple_of(pool.round_len());
        Ok(if must_pause { self.backoff.next_delay() } else { Duration::ZERO })
    }

    /// Returns the time that must remain for an attempt after `pause`, in a call that has `total`. An
    /// attempt without time for its response would turn a refusal into an unknown outcome.
    pub fn reserve(&self, pause: Duration, total: Duration) -> Duration {
        if pause.is_zero() || self.outcome_unknown { Duration::ZERO } else { RESERVE_MAX.min(total / 20) }
    }

    fn is_rejected_everywhere(&self, pool: &Pool) -> bool {
        pool.members().iter().all(|member| {
            self.rejections.get(&member.address).is_some_and(|count| *count >= member.dialer.address_count())
        })
    }

    /// Returns whether all members were tried, and none has ever accepted a connection.
    pub fn never_connected(&self, pool: &Pool) -> bool {
        self.count >= pool.round_len() && !pool.was_reached() && !self.has_found_cluster
    }

    /// Returns the error of a call that ends with the fault `last`.
    pub fn error(&self, last: Fault) -> Error {
        let fault = match (&self.last_rejection, last) {
            // A rejection explains more than a member that is down.
            (Some(text), _) => Fault::NotExecuted(text.clone()),
            (None, Fault::Unsuitable(error)) if self.expects_voter => {
                Fault::NotExecuted(format!("no voting member has served the call: {error}"))
            }
            (None, fault) => fault,
        };

        let error = fault.into_error(&format!("after {} attempts", self.count));
        // An earlier attempt may have been executed, whatever the last one reported.
        if self.outcome_unknown { Error::Unknown(error.to_string()) } else { error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_refusals_needs_time_for_its_response() {
        let [pause, short, long] = [100, 1_000, 60_000].map(Duration::from_millis);
        let refused = Failures::default();
        assert_eq!(refused.reserve(pause, short), Duration::from_millis(50));
        assert_eq!(refused.reserve(pause, long), RESERVE_MAX);

        assert_eq!(refused.reserve(Duration::ZERO, long), Duration::ZERO, "a member has not been tried");
        let unknown = Failures { outcome_unknown: true, ..Failures::default() };
        assert_eq!(unknown.reserve(pause, long), Duration::ZERO);
    }
}
