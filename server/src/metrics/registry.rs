//! All metrics of one member by name, and the page that Prometheus reads.
//!
//! Uses the handles of the crate `metrics` with plain integers behind them. Its exporter's own
//! storage keeps every measurement until the page is requested, and orders the page randomly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use parking_lot::Mutex;

use super::buckets::Buckets;

/// Content type of the page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Name and help text.
pub type Descriptor = (&'static str, &'static str);
/// Label names and values, in the order in which they are written.
pub type Labels<'a> = &'a [(&'static str, &'a str)];

#[derive(Default)]
pub struct Registry {
    families: Mutex<BTreeMap<&'static str, Family>>,
}

struct Family {
    help: &'static str,
    series: BTreeMap<Vec<(&'static str, String)>, Series>,
}

struct Series {
    labels: LabelSet,
    value: Value,
}

#[derive(Clone)]
enum Value {
    Counter(Arc<AtomicU64>),
    /// Bits of a floating-point number.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

impl Value {
    fn kind(&self) -> &'static str {
        match self {
            Value::Counter(_) => "counter",
            Value::Gauge(_) => "gauge",
            Value::Histogram(_) => "histogram",
        }
    }
}

impl Registry {
    /// Returns the counter with this name and labels, creating it on the first call.
    pub fn counter(&self, descriptor: Descriptor, labels: Labels<'_>) -> Counter {
        match self.get_or_create(descriptor, labels, || Value::Counter(Arc::default())) {
            Value::Counter(value) => Counter::from_arc(value),
            other => panic!("{} is a {}, not a counter", descriptor.0, other.kind()),
        }
    }

    pub fn gauge(&self, descriptor: Descriptor, labels: Labels<'_>) -> Gauge {
        match self.get_or_create(descriptor, labels, || Value::Gauge(Arc::default())) {
            Value::Gauge(value) => Gauge::from_arc(value),
            other => panic!("{} is a {}, not a gauge", descriptor.0, other.kind()),
        }
    }

    pub fn histogram(&self, descriptor: Descriptor, labels: Labels<'_>) -> Histogram {
        Histogram::from_arc(self.buckets(descriptor, labels))
    }

    /// Returns a histogram in a form that can also be read.
    pub(super) fn buckets(&self, descriptor: Descriptor, labels: Labels<'_>) -> Arc<Buckets> {
        let create = || Value::Histogram(Arc::new(Buckets::for_metric(descriptor.0)));
        match self.get_or_create(descriptor, labels, create) {
            Value::Histogram(buckets) => buckets,
            other => panic!("{} is a {}, not a histogram", descriptor.0, other.kind()),
        }
    }

    fn get_or_create(
        &self,
        (name, help): Descriptor,
        labels: Labels<'_>,
        create: impl FnOnce() -> Value,
    ) -> Value {
        let series_key = labels.iter().map(|(label, value)| (*label, (*value).to_owned())).collect();
        let mut families = self.families.lock();
        let family = families.entry(name).or_insert_with(|| Family { help, series: BTreeMap::new() });

        let series = family.series.entry(series_key).or_insert_with(|| {
            let labels = labels.iter().map(|(label, value)| Label::new(*label, (*value).to_owned()));
            let key = Key::from_parts(name, labels.collect::<Vec<_>>());
            Series { labels: LabelSet::from_key_and_global(&key, &Default::default()), value: create() }
        });
        series.value.clone()
    }

    /// Renders all metrics in the Prometheus text format, sorted by name. This takes milliseconds,
    /// so call it on a blocking thread.
    pub fn render(&self) -> String {
        let mut page = String::new();
        for (name, family) in self.families.lock().iter() {
            write_help_line(&mut page, name, None, None, family.help);
            let kind = family.series.values().next().map_or("untyped", |series| series.value.kind());
            write_type_line(&mut page, name, None, None, kind);
            for Series { labels, value } in family.series.values() {
                write_series(&mut page, name, labels, value);
            }
        }
        page
    }

    /// Returns the value of each gauge by its name with labels, whose values are not escaped.
    pub fn gauges(&self) -> BTreeMap<String, f64> {
        let mut gauges = BTreeMap::new();
        for (name, family) in self.families.lock().iter() {
            for (labels, series) in &family.series {
                let Value::Gauge(bits) = &series.value else { continue };
                let pairs: Vec<_> =
                    labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
                let key = if pairs.is_empty() {
                    (*name).to_owned()
                } else {
                    format!("{name}{{{}}}", pairs.join(","))
                };
                gauges.insert(key, f64::from_bits(bits.load(Ordering::Relaxed)));
            }
        }
        gauges
    }
}

/// Appends one series to `page` in the Prometheus text format.
fn write_series(page: &mut String, name: &str, labels: &LabelSet, value: &Value) {
    const NO_EXTRA_LABEL: Option<(&str, &str)> = None;
    match value {
        Value::Counter(value) => {
            write_metric_line(page, name, None, labels, NO_EXTRA_LABEL, value.load(Ordering::Relaxed), None);
        }
        Value::Gauge(bits) => {
            let value = f64::from_bits(bits.load(Ordering::Relaxed));
            write_metric_line(page, name, None, labels, NO_EXTRA_LABEL, value, None);
        }
        Value::Histogram(buckets) => {
            let snapshot = buckets.read();
            for (bound, count) in snapshot.cumulative {
                write_metric_line(page, name, Some("bucket"), labels, Some(("le", bound)), count, None);
            }

            let infinity = Some(("le", "+Inf"));
            write_metric_line(page, name, Some("bucket"), labels, infinity, snapshot.count, None);
            write_metric_line(page, name, Some("sum"), labels, NO_EXTRA_LABEL, snapshot.sum, None);
            write_metric_line(page, name, Some("count"), labels, NO_EXTRA_LABEL, snapshot.count, None);
        }
    }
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
        let histogram = registry.histogram(("tenure_test_seconds", "How long."), &[("to", "b")]);
        histogram.record(0.2);

        let page = registry.render();
        let expected = "\
            # HELP tenure_test_bytes How much.\n\
            # TYPE tenure_test_bytes gauge\n\
            tenure_test_bytes 1.5\n\
            # HELP tenure_test_seconds How long.\n\
            # TYPE tenure_test_seconds histogram\n\
            tenure_test_seconds_bucket{to=\"b\",le=\"0.00025\"} 0\n";
        assert!(page.starts_with(expected), "{page}");

        let end = "\
            tenure_test_seconds_bucket{to=\"b\",le=\"+Inf\"} 1\n\
            tenure_test_seconds_sum{to=\"b\"} 0.2\n\
            tenure_test_seconds_count{to=\"b\"} 1\n\
            # HELP tenure_test_total What was\\ntested.\n\
            # TYPE tenure_test_total counter\n\
            tenure_test_total{to=\"a \\\"quoted\\\"\"} 1\n\
            tenure_test_total{to=\"b\"} 5\n";
        assert!(page.ends_with(end), "{page}");
    }

    #[test]
    fn gauges_have_the_names_of_the_page() {
        let registry = Registry::default();
        registry.gauge(("tenure_test_bytes", "How much."), &[]).set(1.5);
        registry.gauge(("tenure_test_info", "What."), &[("to", "b"), ("from", "a")]).set(1.0);

        let lines = registry.gauges().into_iter().map(|(series, value)| format!("\n{series} {value}\n"));
        assert_eq!(lines.filter(|line| registry.render().contains(line)).count(), 2);
    }
}
