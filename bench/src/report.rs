//! Formats an outcome as a short table for people, or as one JSON object for programs.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::outcome::{MIB, Metric, Outcome, metric_label};
use crate::table::{Table, format_number};
use crate::tally::Errors;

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
        format!("{} {} {}", metric_label(metric.name), format_number(metric.value), metric.unit)
            .trim_end()
            .to_owned()
    };
    metrics.iter().map(format_metric).collect::<Vec<_>>().join(", ")
}

/// Formats a workload's results as human-readable tables.
pub(crate) fn text(outcome: &Outcome) -> String {
    let left_aligned_columns = 2;
    let mut table = Table::new(left_aligned_columns, &[]);
    table.row(vec![
        outcome.workload.clone(),
        format!("{} clients, {} connections", outcome.clients, outcome.connections),
    ]);

    let operations = format_number(outcome.operations as f64);
    let seconds = outcome.usage.elapsed.as_secs_f64();
    let rate = if outcome.has_throughput {
        format!(": {}/s", format_number(outcome.per_second()))
    } else {
        String::new()
    };
    table.row(vec![outcome.unit.to_owned(), format!("{operations} in {seconds:.2} s{rate}")]);
    table.row(vec!["errors".to_owned(), errors_text(&outcome.errors)]);
    add_usage_rows(&mut table, outcome);

    for metric in &outcome.extra_metrics {
        table.row(vec![
            metric_label(metric.name).to_owned(),
            format!("{} {}", format_number(metric.value), metric.unit),
        ]);
    }
    for violation in &outcome.violations {
        table.row(vec!["BROKEN".to_owned(), violation.clone()]);
    }

    // The table has no headers, so its first line is empty.
    let mut text = table.text().trim_start().to_owned();
    if !outcome.kinds.is_empty() {
        text.push_str(&latency_table(outcome).text());
    }
    text
}

/// Adds the CPU time and memory of the server, if they were measured, and the client's CPU time.
fn add_usage_rows(table: &mut Table, outcome: &Outcome) {
    let seconds = outcome.usage.elapsed.as_secs_f64();
    // CPU time per operation is meaningless for a workload that waits for timers.
    let if_meaningful = |cpu_us: Option<f64>| if outcome.has_throughput { cpu_us } else { None };

    if let Some(server) = outcome.usage.server {
        let server_cores = server.cpu.as_secs_f64() / seconds;
        let cpu = cpu_text(if_meaningful(outcome.server_cpu_us()), server_cores);
        let peak = format_number(server.peak_rss_bytes as f64 / MIB);
        let rss = format_number(server.rss_bytes as f64 / MIB);
        table.row(vec!["server".to_owned(), format!("{cpu}; peak RSS {peak} MiB, RSS {rss} MiB")]);

        if let Some(us) = if_meaningful(outcome.busiest_thread_us()) {
            let text = format!("CPU {} µs/op, which limits throughput on many cores", format_number(us));
            table.row(vec!["busiest thread".to_owned(), text]);
        }
    }

    let client_cores = outcome.usage.client_cpu.as_secs_f64() / seconds;
    let client_cpu_us = outcome.has_throughput.then(|| outcome.client_cpu_us());
    table.row(vec!["client".to_owned(), cpu_text(client_cpu_us, client_cores)]);
}

/// Returns one outcome as a JSON object on one line.
pub(crate) fn json(outcome: &Outcome) -> String {
    let mut text =
        serde_json::to_string(&JsonReport::of(outcome)).expect("plain numbers and strings are JSON");
    text.push('\n');
    text
}

fn cpu_text(per_operation_us: Option<f64>, cores: f64) -> String {
    match per_operation_us {
        Some(us) => format!("CPU {} µs/op ({cores:.2} cores)", format_number(us)),
        None => format!("CPU {cores:.2} cores"),
    }
}

fn errors_text(errors: &Errors) -> String {
    let mut text = format_number(errors.total() as f64);
    for (code, (count, example)) in &errors.0 {
        write!(text, "; {code} {count} (first: {example})").expect("writing to a string succeeds");
    }
    text
}

fn latency_table(outcome: &Outcome) -> Table {
    let mut table = Table::new(1, &["latency µs", "count", "mean", "p50", "p90", "p99", "p99.9", "max"]);
    for (kind, histogram) in &outcome.kinds {
        let latency = Latency::of(histogram);
        let values = [latency.mean, latency.p50, latency.p90, latency.p99, latency.p999, latency.max];
        let mut row = vec![(*kind).to_owned(), format_number(histogram.len() as f64)];
        row.extend(values.map(format_number));
        table.row(row);
    }
    table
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
    server_busiest_thread_us_per_op: Option<f64>,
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
            server_busiest_thread_us_per_op: outcome.busiest_thread_us(),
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
    use crate::failure::Failure;
    use crate::outcome::tests::outcome;

    #[test]
    fn text_report_shows_rate_latency_resources_and_errors() {
        let mut outcome = outcome(1000);
        outcome.errors.add(&Failure::status("14", "no leader"), 2);

        let text = text(&outcome);
        for part in
            ["1,000 in 2.00 s: 500/s", "CPU 40 µs/op", "peak RSS 3 MiB", "Unavailable 2 (first: no leader)"]
        {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(text.lines().last().unwrap().starts_with("put "));
    }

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
