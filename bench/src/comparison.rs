//! The results of a comparison: for each workload and metric the values of all rounds, their
//! medians, and the ratio B/A.
//!
//! The ratio is the median of the ratios of the individual rounds, and its spread is their minimum
//! and maximum. Two consecutive runs have similar conditions; runs of different rounds may not.

use std::fmt::Write as _;

use serde::Serialize;

use crate::outcome::{Better, Metric, Outcome};
use crate::table::{format_number, table};

/// Minimum number of rounds for naming a better side. With fewer, one side is too often better in
/// all of them by chance.
const ROUNDS_TO_WIN: usize = 3;

#[derive(Serialize)]
pub(crate) struct Comparison {
    names: Vec<String>,
    commands: Vec<String>,
    rows: Vec<Row>,
}

/// A metric of one workload with one number of clients.
#[derive(Serialize)]
struct Row {
    workload: String,
    clients: usize,
    metric: &'static str,
    unit: &'static str,
    #[serde(skip)]
    better: Better,
    /// The values of A and B, one per round.
    a: Vec<f64>,
    b: Vec<f64>,
}

impl Comparison {
    /// Creates an empty comparison of one or two servers. Equal names get the suffixes `-A` and
    /// `-B`.
    pub(crate) fn new(names: Vec<String>, commands: Vec<String>) -> Self {
        let names = match &names[..] {
            [a, b] if a == b => vec![format!("{a}-A"), format!("{b}-B")],
            _ => names,
        };
        Self { names, commands, rows: Vec::new() }
    }

    /// Returns one round of one side, with the figures that comparisons leave out.
    pub(crate) fn of_single_run(outcome: &Outcome) -> Self {
        let mut metrics = vec![
            Metric::neutral(outcome.unit, "", outcome.operations as f64),
            Metric::neutral("errors", "", outcome.errors.total() as f64),
        ];
        metrics.extend(outcome.metrics());
        metrics.extend(
            outcome.has_throughput.then(|| Metric::lower("client CPU", "µs/op", outcome.client_cpu_us())),
        );

        let mut single = Self::new(vec!["value".to_owned()], Vec::new());
        single.add_metrics(&outcome.workload, outcome.clients, &[metrics]);
        for (kind, histogram) in &outcome.kinds {
            let latencies =
                [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)].map(|(name, quantile)| {
                    Metric::lower(name, "µs", histogram.value_at_quantile(quantile) as f64)
                });
            single.add_metrics(
                &format!("{}: {kind}", outcome.workload),
                outcome.clients,
                &[latencies.into()],
            );
        }
        single
    }

    pub(crate) fn name(&self, side: usize) -> String {
        self.names[side].clone()
    }

    /// Adds the outcomes of one round for one workload and number of clients, one outcome per side.
    pub(crate) fn add(&mut self, clients: usize, outcomes: &[Outcome]) {
        let Some(first) = outcomes.first() else { return };
        self.add_metrics(
            &first.workload,
            clients,
            &outcomes.iter().map(Outcome::metrics).collect::<Vec<_>>(),
        );
    }

    /// Adds the metrics of one round. `sides` has A's list and, if there are two sides, B's. A
    /// metric that only one of two sides has cannot be compared, and is left out.
    pub(crate) fn add_metrics(&mut self, workload: &str, clients: usize, sides: &[Vec<Metric>]) {
        let Some(a_metrics) = sides.first() else { return };
        let b_metrics = sides.get(1);

        for a_metric in a_metrics {
            let b_metric = b_metrics.into_iter().flatten().find(|metric| metric.name == a_metric.name);
            if b_metrics.is_some() && b_metric.is_none() {
                continue;
            }

            let row = self.find_or_add_row(workload, clients, a_metric);
            row.a.push(a_metric.value);
            if let Some(b_metric) = b_metric {
                row.b.push(b_metric.value);
            }
        }
    }

    /// Returns the row of a metric, and adds an empty one in the first round.
    fn find_or_add_row(&mut self, workload: &str, clients: usize, metric: &Metric) -> &mut Row {
        let is_same =
            |row: &Row| row.workload == workload && row.clients == clients && row.metric == metric.name;
        let index = self.rows.iter().position(is_same).unwrap_or(self.rows.len());

        if index == self.rows.len() {
            self.rows.push(Row {
                workload: workload.to_owned(),
                clients,
                metric: metric.name,
                unit: metric.unit,
                better: metric.better,
                a: Vec::new(),
                b: Vec::new(),
            });
        }
        &mut self.rows[index]
    }

    /// Returns one line per side with its name and command, and then the table.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for (letter, (name, command)) in ["A", "B"].iter().zip(self.names.iter().zip(&self.commands)) {
            writeln!(text, "{letter} = {name}: `{command}`").expect("writing to a string succeeds");
        }
        format!("{text}\n{}", self.table())
    }

    /// Builds the table of medians and ratios. With only one side, there are no ratios.
    fn table(&self) -> String {
        let [a, b] = &self.names[..] else { return self.single_side_table() };
        let headers = ["workload", "clients", "metric", a, b, "B/A", "spread", "better", "rounds"];
        let mut rows = Vec::new();

        for row in self.rows.iter().filter(|row| row.is_informative()) {
            let ratios = row.ratios();
            let spread = match (ratios.first(), ratios.last()) {
                (Some(min), Some(max)) => format!("{min:.2}-{max:.2}"),
                _ => String::new(),
            };
            rows.push(vec![
                row.workload.clone(),
                row.clients.to_string(),
                row.label(),
                median(&row.a).map(format_number).unwrap_or_default(),
                median(&row.b).map(format_number).unwrap_or_default(),
                median(&ratios).map(|ratio| format!("{ratio:.2}")).unwrap_or_default(),
                spread,
                row.winner(&ratios).map_or("", |side| &self.names[side]).to_owned(),
                row.a.len().to_string(),
            ]);
        }
        table(&headers, &rows)
    }

    /// Builds the table of the only side: the median of each metric and its range over the rounds.
    fn single_side_table(&self) -> String {
        let name = self.names.first().map(String::as_str).unwrap_or_default();
        let headers = ["workload", "clients", "metric", name, "spread", "rounds"];
        let mut rows = Vec::new();

        for row in &self.rows {
            let min = row.a.iter().copied().reduce(f64::min).unwrap_or_default();
            let max = row.a.iter().copied().reduce(f64::max).unwrap_or_default();
            rows.push(vec![
                row.workload.clone(),
                row.clients.to_string(),
                row.label(),
                median(&row.a).map(format_number).unwrap_or_default(),
                if min < max {
                    format!("{}-{}", format_number(min), format_number(max))
                } else {
                    String::new()
                },
                row.a.len().to_string(),
            ]);
        }
        table(&headers, &rows)
    }

    /// Serializes the values of all rounds, and adds the medians and ratios to each row.
    pub(crate) fn json(&self) -> String {
        let mut value = serde_json::to_value(self).expect("plain numbers and strings are JSON");

        for (row, object) in self.rows.iter().zip(value["rows"].as_array_mut().into_iter().flatten()) {
            let ratios = row.ratios();
            object["median_a"] = median(&row.a).into();
            object["median_b"] = median(&row.b).into();
            object["ratio"] = median(&ratios).into();
            object["ratio_least"] = ratios.first().copied().into();
            object["ratio_most"] = ratios.last().copied().into();
        }
        format!("{value}\n")
    }
}

impl Row {
    /// Returns the metric's label and unit, as tables show them.
    fn label(&self) -> String {
        format!("{} {}", self.metric, self.unit).trim_end().to_owned()
    }

    /// Returns B/A for each round in which A is not zero, in ascending order.
    fn ratios(&self) -> Vec<f64> {
        let mut ratios: Vec<_> =
            self.a.iter().zip(&self.b).filter(|(a, _)| **a != 0.0).map(|(a, b)| b / a).collect();
        ratios.sort_by(f64::total_cmp);
        ratios
    }

    /// Returns whether to show the row in the table. A neutral metric, such as the number of
    /// watchers, is hidden if it is equal for both servers.
    fn is_informative(&self) -> bool {
        self.better != Better::Neither || self.a != self.b
    }

    /// Returns the side (0 for A, 1 for B) that was better in every round, if there were enough
    /// rounds. `ratios` has B/A for each round, in ascending order.
    fn winner(&self, ratios: &[f64]) -> Option<usize> {
        if ratios.len() < ROUNDS_TO_WIN {
            return None;
        }

        let b_is_higher = ratios.first().is_some_and(|min| *min > 1.0);
        let a_is_higher = ratios.last().is_some_and(|max| *max < 1.0);
        match self.better {
            Better::Higher if a_is_higher => Some(0),
            Better::Higher if b_is_higher => Some(1),
            Better::Lower if b_is_higher => Some(0),
            Better::Lower if a_is_higher => Some(1),
            _ => None,
        }
    }
}

/// Returns the median. For an even number of values it is the mean of the two middle ones.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::outcome::tests::outcome;

    /// Builds a comparison from the operation counts of A and B in each round.
    fn compared(rounds: &[(u64, u64)]) -> Comparison {
        let mut comparison = Comparison::new(
            vec!["etcd".into(), "tenured".into()],
            vec!["etcd -x".into(), "tenured -y".into()],
        );
        for (a, b) in rounds {
            comparison.add(64, &[outcome(*a), outcome(*b)]);
        }
        comparison
    }

    fn row<'a>(comparison: &'a Comparison, metric: &str) -> &'a Row {
        comparison.rows.iter().find(|row| row.metric == metric).unwrap()
    }

    #[test]
    fn median_handles_odd_and_even_counts() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }

    #[test]
    fn ratios_are_taken_within_rounds() {
        let comparison = compared(&[(100, 200), (1000, 1500), (10, 40)]);
        let throughput = row(&comparison, "throughput");
        assert_eq!(throughput.ratios(), [1.5, 2.0, 4.0]);
        assert_eq!(median(&throughput.ratios()), Some(2.0));
        assert_eq!(median(&throughput.a), Some(50.0));
    }

    #[test]
    fn winner_must_be_better_in_every_round() {
        let better = compared(&[(100, 200), (100, 150), (100, 110)]);
        let throughput = row(&better, "throughput");
        assert_eq!(throughput.winner(&throughput.ratios()), Some(1));
        // In this test data, p50 grows with the number of operations.
        let p50 = row(&better, "p50");
        assert_eq!(p50.winner(&p50.ratios()), Some(0));

        for undecided in [vec![(100, 200), (100, 50), (100, 200)], vec![(100, 100); 3], vec![(100, 200); 2]] {
            let comparison = compared(&undecided);
            let throughput = row(&comparison, "throughput");
            assert_eq!(throughput.winner(&throughput.ratios()), None, "{undecided:?}");
        }
    }

    #[test]
    fn sides_with_equal_names_get_suffixes() {
        let same = Comparison::new(vec!["etcd".into(), "etcd".into()], vec![String::new(); 2]);
        assert_eq!(same.names, ["etcd-A", "etcd-B"]);
    }

    #[test]
    fn single_side_is_rendered_without_ratios() {
        let mut single = Comparison::new(vec!["etcd".into()], vec!["etcd -x".into()]);
        single.add(64, &[outcome(100)]);
        single.add(64, &[outcome(300)]);

        let text = single.text();
        let line = text.lines().find(|line| line.contains("throughput")).unwrap();
        let cells: Vec<_> = line.split_whitespace().collect();
        assert_eq!(cells, ["put", "64", "throughput", "/s", "100", "50-150", "2"]);
    }

    #[test]
    fn single_run_shows_rate_latency_resources_and_errors() {
        let mut outcome = outcome(1000);
        outcome.errors.add(&crate::failure::Failure::status("14", "no leader"), 2);

        let text = Comparison::of_single_run(&outcome).text();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for part in [
            "requests 1,000",
            "errors 2",
            "/s 500",
            "server CPU µs/op 40",
            "MiB 3",
            "put: put 64 max µs 1,099",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
    }

    #[test]
    fn every_format_contains_the_results() {
        let comparison = compared(&[(100, 200)]);

        let text = comparison.text();
        assert!(text.starts_with("A = etcd: `etcd -x`\nB = tenured: `tenured -y`\n"), "{text}");
        let line = text.lines().find(|line| line.contains("throughput")).unwrap();
        assert_eq!(
            line.split_whitespace().collect::<Vec<_>>(),
            ["put", "64", "throughput", "/s", "50", "100", "2.00", "2.00-2.00", "1"]
        );

        let json: serde_json::Value = serde_json::from_str(&comparison.json()).unwrap();
        assert_eq!(json["rows"][0]["ratio"], 2.0);
        assert_eq!(json["rows"][0]["a"], serde_json::json!([50.0]));
    }
}
