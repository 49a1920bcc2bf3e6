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
            let named = ("tenure_responses_refused_total", "Requests that got no memory for their response.");
            registry.counter(named, &[("reason", reason)])
        };

        Responses {
            budget: gauge("tenure_response_budget_bytes", "Memory that responses in flight share."),
            limit: gauge("tenure_response_max_bytes", "Memory that one response may take."),
            reserved: gauge("tenure_response_reserved_bytes", "Memory reserved for responses in flight."),
            waiting: gauge("tenure_responses_waiting", "Requests that wait for memory for their response."),
            delayed: counter("tenure_responses_delayed_total", "Requests that had to wait for memory."),
            cancelled: counter(
                "tenure_responses_cancelled_total",
                "Responses cancelled because their client did not read them in time.",
            ),
            too_large: refused("too_large"),
            congested: refused("congested"),
        }
    }
}
