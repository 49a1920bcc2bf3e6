//! Metrics of the memory budget for responses.

use super::{Counter, Gauge, Registry};

#[derive(Clone)]
pub struct Responses {
    pub budget: Gauge,
    pub limit: Gauge,
    pub reserved: Gauge,
    pub waiting: Gauge,
    pub delayed: Counter,
    pub cancelled: Counter,
    pub too_large: Counter,
    pub congested: Counter,
}

impl Responses {
    pub fn new(registry: &Registry) -> Responses {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        let counter = |name, help| registry.counter((name, help), &[]);
        let refused = |reason| {
            let descriptor = (
                "tenure_responses_refused_total",
                "Requests rejected because no memory could be reserved for the response.",
            );
            registry.counter(descriptor, &[("reason", reason)])
        };

        Responses {
            budget: gauge("tenure_response_budget_bytes", "Memory budget for all responses in flight."),
            limit: gauge("tenure_response_max_bytes", "Memory limit for a single response."),
            reserved: gauge("tenure_response_reserved_bytes", "Memory reserved for responses in flight."),
            waiting: gauge("tenure_responses_waiting", "Requests currently waiting for response memory."),
            delayed: counter(
                "tenure_responses_delayed_total",
                "Requests that had to wait for response memory.",
            ),
            cancelled: counter(
                "tenure_responses_cancelled_total",
                "Responses cancelled because their client did not read them in time.",
            ),
            too_large: refused("too_large"),
            congested: refused("congested"),
        }
    }
}
