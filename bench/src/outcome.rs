//! The results of a workload as numbers. `report` and `comparison` format them.

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::failure::{DISCONNECTED, UNANSWERED};
use crate::run::Measured;
use crate::session::Session;
use crate::tally::Errors;
use crate::usage::Usage;

/// The result of one workload on one server.
pub(crate) struct Outcome {
    pub(crate) workload: String,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    /// Number of operations, the basis of throughput and of CPU time per operation. `unit` is their
    /// plural name.
    pub(crate) operations: u64,
    pub(crate) unit: &'static str,
    pub(crate) usage: Usage,
    /// The workload's main latency.
    pub(crate) latency: Histogram<u64>,
    /// Latencies by kind of response.
    pub(crate) kinds: Vec<(&'static str, Histogram<u64>)>,
    pub(crate) errors: Errors,
    pub(crate) extra_metrics: Vec<Metric>,
    /// Guarantees that the server broke. Any of them fails the run.
    pub(crate) violations: Vec<String>,
    /// Operations per second are meaningful. They are not if the workload waits for timers.
    pub(crate) has_throughput: bool,
}

/// One number of the results.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) value: f64,
    #[serde(skip)]
    pub(crate) better: Better,
}

/// The direction in which a metric is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Better {
    Higher,
    Lower,
    Neither,
}

/// Fraction of failed requests above which a run is invalid.
const ERROR_SHARE_MAX: f64 = 0.001;
pub(crate) const MIB: f64 = 1024.0 * 1024.0;

impl Metric {
    pub(crate) fn higher(name: &'static str, unit: &'static str, value: f64) -> Self {
        Self { name, unit, value, better: Better::Higher }
    }

    pub(crate) fn lower(name: &'static str, unit: &'static str, value: f64) -> Self {
        Self { name, unit, value, better: Better::Lower }
    }

    pub(crate) fn neutral(name: &'static str, unit: &'static str, value: f64) -> Self {
        Self { name, unit, value, better: Better::Neither }
    }
}

impl Outcome {
    /// Creates the outcome of a typical workload, in which each response is one operation.
    pub(crate) fn from_requests(session: &Session, workload: impl Into<String>, measured: Measured) -> Self {
        let latency = measured.counts.all();
        Self {
            workload: workload.into(),
            clients: session.load.clients,
            connections: session.load.connections,
            operations: latency.len(),
            unit: "requests",
            usage: measured.usage,
            latency,
            kinds: measured.counts.kinds,
            errors: measured.counts.errors,
            extra_metrics: Vec::new(),
            violations: Vec::new(),
            has_throughput: true,
        }
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.operations as f64 / self.usage.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns the servers' CPU time per operation in microseconds.
    pub(crate) fn server_cpu_us(&self) -> Option<f64> {
        let server = self.usage.server?;
        (self.operations > 0).then(|| server.cpu.as_secs_f64() * 1e6 / self.operations as f64)
    }

    pub(crate) fn client_cpu_us(&self) -> f64 {
        self.usage.client_cpu.as_secs_f64() * 1e6 / self.operations.max(1) as f64
    }

    /// Returns the numbers by which servers are compared.
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let mut metrics = Vec::new();
        if self.has_throughput {
            metrics.push(Metric::higher("throughput", "/s", self.per_second()));
        }
        if !self.latency.is_empty() {
            metrics.push(Metric::lower("p50", "µs", self.latency.value_at_quantile(0.5) as f64));
            metrics.push(Metric::lower("p99", "µs", self.latency.value_at_quantile(0.99) as f64));
        }

        // CPU time per operation is meaningless for a workload that waits for timers.
        if self.has_throughput
            && let Some(cpu_us) = self.server_cpu_us()
        {
            metrics.push(Metric::lower("server CPU", "µs/op", cpu_us));
        }
        if let Some(server) = self.usage.server {
            metrics.push(Metric::lower("peak RSS", "MiB", server.peak_rss_bytes as f64 / MIB));
        }

        metrics.extend(self.extra_metrics.iter().cloned());
        metrics
    }

    /// Returns the reason why the run failed, or `None` if it is valid.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        if let Some(violation) = self.violations.first() {
            return Some(violation.clone());
        }

        let errors = self.errors.total();
        let example = self.errors.most_frequent().map(|failure| failure.to_string()).unwrap_or_default();
        if self.operations == 0 {
            return Some(format!("no operation succeeded; {errors} errors {example}"));
        }

        // A caller that is disconnected or hangs sends no more requests, so a single such error
        // invalidates the run.
        let has_lost_caller =
            self.errors.0.contains_key(DISCONNECTED) || self.errors.0.contains_key(UNANSWERED);
        let share = errors as f64 / (errors + self.operations) as f64;
        if share > ERROR_SHARE_MAX || has_lost_caller {
            return Some(format!("{errors} errors ({:.3} % of requests), mostly {example}", share * 100.0));
        }
        None
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::failure::Failure;
    use crate::process::Sample;
    use crate::tally::Counts;
    use std::time::Duration;

    /// Returns the outcome of `operations` puts in 2 s, with latencies from 100 µs upwards.
    pub(crate) fn outcome(operations: u64) -> Outcome {
        let mut counts = Counts::default();
        for index in 0..operations {
            counts.record("put", Duration::from_micros(100 + index));
        }
        let server = Sample { cpu: Duration::from_millis(40), rss_bytes: 1 << 20, peak_rss_bytes: 3 << 20 };
        let elapsed = Duration::from_secs(2);

        Outcome {
            workload: "put".into(),
            clients: 64,
            connections: 4,
            operations,
            unit: "requests",
            usage: Usage { elapsed, client_cpu: Duration::from_millis(20), server: Some(server) },
            latency: counts.all(),
            kinds: counts.kinds,
            errors: Errors::default(),
            extra_metrics: vec![Metric::neutral("swapped", "%", 100.0)],
            violations: Vec::new(),
            has_throughput: true,
        }
    }

    #[test]
    fn metrics_are_per_second_and_per_operation() {
        let metrics = outcome(1000).metrics();
        let value = |name| metrics.iter().find(|metric| metric.name == name).map(|metric| metric.value);

        assert_eq!(value("throughput"), Some(500.0));
        assert_eq!(value("server CPU"), Some(40.0));
        assert_eq!(value("peak RSS"), Some(3.0));
        assert_eq!(value("p50"), Some(599.0));
        assert_eq!(value("swapped"), Some(100.0));
    }

    #[test]
    fn run_fails_on_errors_violations_or_no_operations() {
        assert_eq!(outcome(1000).failure_reason(), None);
        assert!(outcome(0).failure_reason().is_some());

        let mut few_errors = outcome(10_000);
        few_errors.errors.add(&Failure::status("14", "busy"), 5);
        assert_eq!(few_errors.failure_reason(), None);
        few_errors.errors.add(&Failure::status("14", "busy"), 50);
        assert!(few_errors.failure_reason().is_some_and(|text| text.contains("Unavailable: busy")));

        let mut disconnected = outcome(1_000_000);
        disconnected.errors.add(&Failure::disconnected("gone"), 1);
        assert!(disconnected.failure_reason().is_some());

        let mut lossy = outcome(1000);
        lossy.violations.push("3 events lost".into());
        assert_eq!(lossy.failure_reason().as_deref(), Some("3 events lost"));
    }
}
