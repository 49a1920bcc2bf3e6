//! Reads a member's `/metrics` page over its gRPC connection.

use std::future::poll_fn;

use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

/// Maximum size of the page, in bytes.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// The series of a page in Prometheus' text format, without histogram buckets. Each has its name
/// with labels, and its value.
#[derive(Clone)]
pub struct Metrics(Vec<(String, f64)>);

impl Metrics {
    pub async fn fetch(mut channel: Channel) -> Result<Metrics, String> {
        let request = Request::get("/metrics").body(Body::empty()).map_err(|error| error.to_string())?;
        poll_fn(|context| channel.poll_ready(context)).await.map_err(|error| error.to_string())?;
        let response = channel.call(request).await.map_err(|error| error.to_string())?;
        if !response.status().is_success() {
            return Err(format!("HTTP status {}", response.status()));
        }

        let page = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
        let page = page.map_err(|error| error.to_string())?.to_bytes();
        let metrics = Metrics::parse(&String::from_utf8_lossy(&page));
        match metrics.value("tenure_build_info") {
            Some(_) => Ok(metrics),
            None => Err("the response has no Tenure metrics".to_owned()),
        }
    }

    /// Parses the Prometheus text format. Skips histogram buckets, the series that name jobs or
    /// problems, and lines that it cannot parse.
    pub fn parse(page: &str) -> Metrics {
        let samples = page.lines().filter(|line| !line.starts_with('#') && !line.contains("_bucket{"));
        let is_named = |line: &str| line.starts_with("tenure_job_") || line.starts_with("tenure_problem{");
        let series = samples.filter(|line| !is_named(line)).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Metrics(series.collect())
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

    pub fn to_json(&self) -> Value {
        self.0.iter().cloned().collect()
    }
}
