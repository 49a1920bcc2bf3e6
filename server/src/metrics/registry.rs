//! All metrics of one member by name, and the page that Prometheus reads.

use metrics::{Counter, Gauge, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};

/// Content type of the page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const METADATA: Metadata<'_> = Metadata::new("", Level::INFO, None);

/// Default bucket bounds in seconds: fine-grained where most responses are, with a bound at each
/// limit that etcd's alerts use.
pub(super) const DEFAULT_BOUNDS: &[f64] =
    &[0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Bounds of histograms that do not count seconds, or need other ones.
const CUSTOM_BOUNDS: &[(&str, &[f64])] = &[
    (super::consensus::BATCH_ENTRIES, &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0]),
    (super::disk::LOG_BATCH_ENTRIES, &[1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0]),
    (
        super::leases::TTL,
        &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16384.0],
    ),
    (super::leases::LATENESS, &[0.2, 0.225, 0.25, 0.3, 0.4, 0.5, 0.75, 1.0, 2.0, 5.0, 10.0, 30.0]),
];

/// Name and help text.
pub type Descriptor = (&'static str, &'static str);
/// Label names and values, in the order in which they are written.
pub type Labels<'a> = &'a [(&'static str, &'a str)];

pub struct Registry(PrometheusRecorder);

impl Default for Registry {
    fn default() -> Registry {
        let builder = PrometheusBuilder::new().set_buckets(DEFAULT_BOUNDS).and_then(|builder| {
            CUSTOM_BOUNDS.iter().try_fold(builder, |builder, (name, bounds)| {
                builder.set_buckets_for_metric(Matcher::Full((*name).to_owned()), bounds)
            })
        });
        Registry(builder.expect("no list of bounds is empty").build_recorder())
    }
}

impl Registry {
    /// Returns the counter with this name and labels, creating it on the first call.
    pub fn counter(&self, (name, help): Descriptor, labels: Labels<'_>) -> Counter {
        self.0.describe_counter(name.into(), None, help.into());
        self.0.register_counter(&key(name, labels), &METADATA)
    }

    pub fn gauge(&self, (name, help): Descriptor, labels: Labels<'_>) -> Gauge {
        self.0.describe_gauge(name.into(), None, help.into());
        self.0.register_gauge(&key(name, labels), &METADATA)
    }

    pub fn histogram(&self, (name, help): Descriptor, labels: Labels<'_>) -> Histogram {
        self.0.describe_histogram(name.into(), None, help.into());
        self.0.register_histogram(&key(name, labels), &METADATA)
    }

    /// Sorts the histograms' measurements into their buckets. Until then, each takes 16 bytes.
    pub fn run_upkeep(&self) {
        self.0.handle().run_upkeep();
    }

    /// Renders all metrics in the Prometheus text format. This takes milliseconds, so call it on a
    /// blocking thread.
    pub fn render(&self) -> String {
        self.0.handle().render()
    }
}

fn key(name: &'static str, labels: Labels<'_>) -> Key {
    let labels = labels.iter().map(|(label, value)| Label::new(*label, (*value).to_owned()));
    Key::from_parts(name, labels.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_lists_every_series_with_its_labels() {
        let registry = Registry::default();
        let descriptor = ("tenure_test_total", "What was\ntested.");
        registry.counter(descriptor, &[("to", "b")]).increment(2);
        registry.counter(descriptor, &[("to", "a \"quoted\"")]).increment(1);
        registry.counter(descriptor, &[("to", "b")]).increment(3);
        registry.gauge(("tenure_test_bytes", "How much."), &[]).set(1.5);
        registry.histogram(("tenure_test_seconds", "How long."), &[("to", "b")]).record(0.25);
        registry.histogram((super::super::leases::TTL, "How long."), &[]).record(4_000);
        registry.run_upkeep();

        let page = registry.render();
        for line in [
            "# TYPE tenure_test_bytes gauge",
            "tenure_test_bytes 1.5",
            "# TYPE tenure_test_seconds histogram",
            r#"tenure_test_seconds_bucket{to="b",le="0.00025"} 0"#,
            r#"tenure_test_seconds_bucket{to="b",le="0.25"} 1"#,
            r#"tenure_test_seconds_bucket{to="b",le="+Inf"} 1"#,
            r#"tenure_test_seconds_sum{to="b"} 0.25"#,
            r"# HELP tenure_test_total What was\ntested.",
            r#"tenure_test_total{to="a \"quoted\""} 1"#,
            r#"tenure_test_total{to="b"} 5"#,
            &format!(r#"{}_bucket{{le="4096"}} 1"#, super::super::leases::TTL),
        ] {
            assert!(page.lines().any(|other| other == line), "{line} is missing in\n{page}");
        }
    }

    #[test]
    fn bucket_bounds_are_sorted() {
        for (name, bounds) in CUSTOM_BOUNDS.iter().chain([&("seconds", DEFAULT_BOUNDS)]) {
            assert!(bounds.is_sorted(), "{name}");
        }
    }
}
