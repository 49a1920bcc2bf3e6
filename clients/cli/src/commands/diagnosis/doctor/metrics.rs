//! A member's metrics. Unlike its list of problems, they need no login, and so no quorum.

use std::collections::BTreeMap;

/// The value of each series, by its name with labels. Has no histogram buckets.
#[derive(Clone, Default)]
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    /// Parses the Prometheus text format. Skips histogram buckets, the series that name jobs, and
    /// lines that it cannot parse.
    pub fn parse(page: &str) -> Metrics {
        let samples = page.lines().filter(|line| !line.starts_with('#') && !line.contains("_bucket{"));
        let series = samples.filter(|line| !line.starts_with("tenure_job_")).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Metrics(series.collect())
    }

    /// Returns the series that name no subject, for a bug report.
    pub fn anonymous(&self) -> BTreeMap<&str, f64> {
        let series = self.0.iter().map(|(series, value)| (series.as_str(), *value));
        series.filter(|(series, _)| !series.starts_with("tenure_problem{")).collect()
    }

    /// Returns whether the member names the problem `code` for the subject `name`.
    pub fn has_problem(&self, code: &str, name: &str) -> bool {
        let parts = [format!("code=\"{code}\""), format!("name=\"{name}\"")];
        self.series("tenure_problem").any(|(labels, _)| parts.iter().all(|part| labels.contains(part)))
    }

    /// Returns the labels and the value of each series of a metric.
    fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.iter().filter_map(move |(series, value)| {
            let labels = series.strip_prefix(name)?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, *value))
        })
    }

    /// Returns the greatest value of a metric.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.series(name).map(|(_, value)| value).reduce(f64::max)
    }

    /// Returns the value of `label` and the sample for each series of a metric.
    pub fn by_label<'a>(&'a self, name: &'a str, label: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.series(name).filter_map(move |(labels, value)| {
            let quoted =
                labels.split(['{', ',']).find_map(|pair| pair.strip_prefix(label)?.strip_prefix("=\""))?;
            Some((quoted.split('"').next()?, value))
        })
    }
}
