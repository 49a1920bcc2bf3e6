//! Metrics of the memory budget for requests.

use super::{Counter, Gauge, Registry};

#[derive(Clone)]
pub struct Requests {
    pub budget: Gauge,
    pub reserved: Gauge,
    pub refused: Counter,
    pub disconnected: Counter,
}

impl Requests {
    pub fn new(registry: &Registry) -> Requests {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        let counter = |name, help| registry.counter((name, help), &[]);

        Requests {
            budget: gauge("tenure_request_budget_bytes", "Memory budget for all requests in flight."),
            reserved: gauge("tenure_request_reserved_bytes", "Memory reserved for requests in flight."),
            refused: counter(
                "tenure_requests_refused_total",
                "Requests rejected because the memory budget for requests was exhausted.",
            ),
            disconnected: counter(
                "tenure_request_disconnects_total",
                "Connections closed because their stalled requests held the memory budget.",
            ),
        }
    }
}
