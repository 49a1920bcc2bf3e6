//! Prints results, and formats one outcome as JSON. Tables are in `comparison`.

use std::collections::BTreeMap;
use std::io::Write as _;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::outcome::{Metric, Outcome};
use crate::table::format_number;

/// Writes to standard output. A reader that has closed the pipe is not an error.
pub(crate) fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).ok();
}

/// Writes a message to standard error, so that standard output contains only results.
pub(crate) fn print_stderr(text: &str) {
    writeln!(std::io::stderr().lock(), "{text}").ok();
}

/// Returns the metrics on one line.
pub(crate) fn summary(metrics: &[Metric]) -> String {
    let format_metric = |metric: &Metric| {
        format!("{} {} {}", metric.name, format_number(metric.value), metric.unit).trim_end().to_owned()
    };
    metrics.iter().map(format_metric).collect::<Vec<_>>().join(", ")
}

/// Prints each kind of error with its first message, and the violated guarantees.
pub(crate) fn print_errors(outcome: &Outcome) {
    for (code, (count, example)) in &outcome.errors.0 {
        print_stderr(&format!("{code} {count} (first: {example})"));
    }
    for violation in &outcome.violations {
        print_stderr(&format!("BROKEN: {violation}"));
    }
}

/// Returns one outcome as a JSON object on one line.
pub(crate) fn json(outcome: &Outcome) -> String {
    let mut text =
        serde_json::to_string(&JsonReport::of(outcome)).expect("plain numbers and strings are JSON");
    text.push('\n');
    text
}

#[derive(Serialize)]
struct JsonReport<'a> {
    workload: &'a str,
    clients: usize,
    connections: usize,
    elapsed_s: f64,
    unit: &'a str,
    operations: u64,
    throughput_per_s: f64,
    errors: BTreeMap<&'a str, u64>,
    first_errors: BTreeMap<&'a str, &'a str>,
    latency_us: Latency,
    kinds: BTreeMap<&'a str, Latency>,
    facts: BTreeMap<&'a str, f64>,
    violations: &'a [String],
    server_cpu_us_per_op: Option<f64>,
    server_rss_bytes: Option<u64>,
    server_peak_rss_bytes: Option<u64>,
    client_cpu_us_per_op: f64,
}

impl<'a> JsonReport<'a> {
    fn of(outcome: &'a Outcome) -> Self {
        let errors = || outcome.errors.0.iter();
        Self {
            workload: &outcome.workload,
            clients: outcome.clients,
            connections: outcome.connections,
            elapsed_s: outcome.usage.elapsed.as_secs_f64(),
            unit: outcome.unit,
            operations: outcome.operations,
            throughput_per_s: outcome.per_second(),
            errors: errors().map(|(code, (count, _))| (*code, *count)).collect(),
            first_errors: errors().map(|(code, (_, example))| (*code, example.as_str())).collect(),
            latency_us: Latency::of(&outcome.latency),
            kinds: outcome.kinds.iter().map(|(kind, histogram)| (*kind, Latency::of(histogram))).collect(),
            facts: outcome.extra_metrics.iter().map(|metric| (metric.name, metric.value)).collect(),
            violations: &outcome.violations,
            server_cpu_us_per_op: outcome.server_cpu_us(),
            server_rss_bytes: outcome.usage.server.map(|sample| sample.rss_bytes),
            server_peak_rss_bytes: outcome.usage.server.map(|sample| sample.peak_rss_bytes),
            client_cpu_us_per_op: outcome.client_cpu_us(),
        }
    }
}

/// The mean and the usual percentiles of a histogram, in microseconds.
#[derive(Serialize)]
struct Latency {
    count: u64,
    mean: f64,
    p50: f64,
    p90: f64,
    p99: f64,
    p999: f64,
    max: f64,
}

impl Latency {
    fn of(histogram: &Histogram<u64>) -> Self {
        let percentile = |quantile| histogram.value_at_quantile(quantile) as f64;
        Self {
            count: histogram.len(),
            mean: histogram.mean(),
            p50: percentile(0.5),
            p90: percentile(0.9),
            p99: percentile(0.99),
            p999: percentile(0.999),
            max: histogram.max() as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::outcome::tests::outcome;

    #[test]
    fn json_report_is_one_line_with_all_results() {
        let text = json(&outcome(1000));
        assert_eq!(text.lines().count(), 1);
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["operations"], 1000);
        assert_eq!(value["latency_us"]["count"], 1000);
        assert_eq!(value["server_cpu_us_per_op"], 40.0);
        assert_eq!(value["facts"]["swapped"], 100.0);
    }
}
