//! Metrics of every RPC on the client port, with the names of go-grpc-prometheus that etcd's
//! dashboards and alerts read. All codes of all methods exist from the start.

use std::sync::Arc;
use std::time::Duration;

use ::metrics::HistogramFn;
use tenure_proto::GRPC_CODES;
use tonic::Code;

use super::buckets::{Buckets, Snapshot};
use super::{Counter, Registry, SlowLog, Stopwatch};
use crate::methods::{Method, Rpc};

/// The series of all RPCs, in the order of [`Rpc::ALL`].
pub struct Grpc(Vec<Arc<Series>>);

struct Series {
    rpc: Rpc,
    /// Limits the warnings about slow calls; `None` for methods without such warnings.
    slow: Option<Arc<SlowLog>>,
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; GRPC_CODES.len()],
    duration: Arc<Buckets>,
    /// etcd's own counter for such calls, if it has one.
    etcd_counter: Counter,
}

impl Grpc {
    /// Creates the metrics. Unary calls slower than `slow` cause a warning.
    pub fn new(registry: &Registry, slow: Duration) -> Grpc {
        let slow = Arc::new(SlowLog::new(slow));
        Grpc(Rpc::ALL.iter().map(|rpc| Arc::new(Series::new(registry, *rpc, &slow))).collect())
    }

    pub fn start(&self, rpc: Rpc) -> Measurement {
        let series = self.0[rpc as usize].clone();
        series.started.increment(1);
        series.etcd_counter.increment(1);
        // A single request is counted here. Streamed messages are counted as they arrive.
        if !rpc.signature().client_streaming {
            series.received.increment(1);
        }
        Measurement { series, stopwatch: Stopwatch::start(), code: Code::Cancelled }
    }

    /// Counts messages of a client stream.
    pub fn received(&self, rpc: Rpc, messages: usize) {
        self.0[rpc as usize].received.increment(messages as u64);
    }

    /// Returns the durations of all completed unary calls, except those that wait on purpose.
    pub fn prompt_calls(&self) -> Snapshot {
        let prompt = self.0.iter().filter(|series| Method::of(series.rpc).is_prompt());
        prompt.map(|series| series.duration.read()).reduce(Snapshot::plus).unwrap_or_default()
    }
}

/// Returns the counter that etcd has for the requests of this method, or a no-op if it has none.
fn etcd_request_counter(registry: &Registry, rpc: Rpc) -> Counter {
    let counter = |name, help| registry.counter((name, help), &[]);
    match rpc {
        Rpc::KvRange => counter(
            "etcd_mvcc_range_total",
            "Range requests received by this member, excluding those in transactions.",
        ),
        Rpc::KvTxn => counter("etcd_mvcc_txn_total", "Transactions received by this member."),
        _ => Counter::noop(),
    }
}

impl Series {
    fn new(registry: &Registry, rpc: Rpc, slow: &Arc<SlowLog>) -> Series {
        let signature = rpc.signature();
        let kind = match (signature.client_streaming, signature.server_streaming) {
            (false, false) => "unary",
            (false, true) => "server_stream",
            (true, false) => "client_stream",
            (true, true) => "bidi_stream",
        };
        let labels =
            [("grpc_type", kind), ("grpc_service", signature.service), ("grpc_method", signature.name)];
        let counter = |name, help| registry.counter((name, help), &labels);
        let handled = |code| {
            let [type_label, service_label, method_label] = labels;
            let with_code = [type_label, service_label, method_label, ("grpc_code", code)];
            registry.counter(("grpc_server_handled_total", "RPCs completed, by status code."), &with_code)
        };

        Series {
            rpc,
            slow: Method::of(rpc).is_prompt().then(|| slow.clone()),
            started: counter("grpc_server_started_total", "RPCs started."),
            received: counter("grpc_server_msg_received_total", "Messages received."),
            sent: counter("grpc_server_msg_sent_total", "Messages sent."),
            handled: GRPC_CODES.map(handled),
            duration: registry.buckets(
                ("grpc_server_handling_seconds", "Duration of RPCs; for streams, until the stream ends."),
                &labels,
            ),
            etcd_counter: etcd_request_counter(registry, rpc),
        }
    }

    /// Logs a rate-limited warning if a call was slow and the method has a slow log. `code` is the
    /// number of the call's gRPC status code.
    fn warn_if_slow(&self, elapsed: Duration, code: usize) {
        if let Some(slow) = &self.slow
            && slow.is_slow(elapsed)
            && let Some(suppressed) = slow.try_log()
        {
            // The message matches etcd's, because operators search their logs for it.
            tracing::warn!(
                method = self.rpc.signature().path,
                code = GRPC_CODES[code],
                "time spent" = ?elapsed,
                "expected-duration" = ?slow.threshold(),
                passed_over = suppressed,
                "request stats"
            );
        }
    }
}

/// A call in progress. If it is dropped without an end, the caller cancelled it.
pub struct Measurement {
    series: Arc<Series>,
    stopwatch: Stopwatch,
    code: Code,
}

impl Measurement {
    /// Counts messages of a response stream.
    pub fn sent(&self, messages: u64) {
        self.series.sent.increment(messages);
    }

    pub fn end(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        let elapsed = self.stopwatch.elapsed();
        self.series.handled[self.code as usize].increment(1);
        self.series.duration.record(elapsed.as_secs_f64());
        self.series.warn_if_slow(elapsed, self.code as usize);

        // A single response is counted here. Streamed messages are counted as they are sent.
        if self.code == Code::Ok && !self.series.rpc.signature().server_streaming {
            self.series.sent.increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_series_for_every_code() {
        let registry = Registry::default();
        let grpc = Grpc::new(&registry, Duration::MAX);
        grpc.start(Rpc::KvPut).end(Code::Ok);
        grpc.start(Rpc::KvPut).end(Code::Unknown);
        drop(grpc.start(Rpc::KvPut));

        let page = registry.render();
        let labels = "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"";
        for line in [
            format!("grpc_server_started_total{{{labels}}} 3"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"OK\"}} 1"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"Canceled\"}} 1"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"Unknown\"}} 1"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"Unavailable\"}} 0"),
            format!("grpc_server_msg_sent_total{{{labels}}} 1"),
            format!("grpc_server_handling_seconds_count{{{labels}}} 3"),
        ] {
            assert!(page.lines().any(|other| other == line), "{line}");
        }

        let watch = "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Watch\",grpc_method=\"Watch\"";
        assert!(page.contains(&format!("grpc_server_started_total{{{watch}}} 0")));
    }
}
