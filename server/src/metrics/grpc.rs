//! Metrics of every RPC on the client port, with the names of go-grpc-prometheus that etcd's
//! dashboards and alerts read. All codes of all methods exist from the start.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tenure_proto::GRPC_CODES;
use tonic::Code;

use super::{Callers, Calls, Counter, Histogram, Origin, RecentCalls, Registry, SlowLog, Stopwatch};
use crate::methods::{Method, Rpc};

pub struct Grpc {
    /// In the order of [`Rpc::ALL`].
    series: Vec<Arc<Series>>,
    prompt: Arc<Prompt>,
    pub callers: Callers,
}

/// Shared by the unary methods, except those that wait on purpose.
struct Prompt {
    /// Limits the warnings about slow calls.
    slow: SlowLog,
    recent: RecentCalls,
}

struct Series {
    rpc: Rpc,
    prompt: Option<Arc<Prompt>>,
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; GRPC_CODES.len()],
    duration: Histogram,
    /// etcd's own counter for such calls, if it has one.
    etcd_counter: Counter,
}

impl Grpc {
    /// Creates the metrics. Unary calls slower than `slow` cause a warning.
    pub fn new(registry: &Registry, slow: Duration) -> Grpc {
        let prompt = Arc::new(Prompt { slow: SlowLog::new(slow), recent: RecentCalls::default() });
        let series = Rpc::ALL.iter().map(|rpc| Arc::new(Series::new(registry, *rpc, &prompt))).collect();
        Grpc { series, prompt, callers: Callers::default() }
    }

    pub fn start(&self, rpc: Rpc, address: Option<SocketAddr>) -> Measurement {
        let series = self.series[rpc as usize].clone();
        series.started.increment(1);
        series.etcd_counter.increment(1);
        // A single request is counted here. Streamed messages are counted as they arrive.
        if !rpc.signature().client_streaming {
            series.received.increment(1);
        }
        let origin = Arc::new(Origin::new(rpc, address));
        Measurement { series, origin, stopwatch: Stopwatch::start(), code: Code::Cancelled }
    }

    /// Counts messages of a client stream.
    pub fn received(&self, rpc: Rpc, messages: usize) {
        self.series[rpc as usize].received.increment(messages as u64);
    }

    /// Returns the unary calls since the previous call of this method, except those that wait on purpose.
    pub fn take_prompt_calls(&self) -> Calls {
        self.prompt.recent.take()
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
    fn new(registry: &Registry, rpc: Rpc, prompt: &Arc<Prompt>) -> Series {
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
            prompt: Method::of(rpc).is_prompt().then(|| prompt.clone()),
            started: counter("grpc_server_started_total", "RPCs started."),
            received: counter("grpc_server_msg_received_total", "Messages received."),
            sent: counter("grpc_server_msg_sent_total", "Messages sent."),
            handled: GRPC_CODES.map(handled),
            duration: registry.histogram(
                ("grpc_server_handling_seconds", "Duration of RPCs; for streams, until the stream ends."),
                &labels,
            ),
            etcd_counter: etcd_request_counter(registry, rpc),
        }
    }

    /// Records a call of a prompt method, and logs a rate-limited warning if it was slow. `code` is the
    /// number of the call's gRPC status code.
    fn record_prompt(&self, elapsed: Duration, code: usize, origin: &Origin) {
        let Some(Prompt { slow, recent }) = self.prompt.as_deref() else { return };
        recent.record(elapsed.as_secs_f64());
        if slow.is_slow(elapsed)
            && let Some(suppressed) = slow.try_log()
        {
            // The message matches etcd's, because operators search their logs for it.
            tracing::warn!(
                method = self.rpc.signature().path,
                code = GRPC_CODES[code],
                remote = origin.address(),
                user = origin.user(),
                prefix = origin.prefix(),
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
    pub origin: Arc<Origin>,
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
        self.series.record_prompt(elapsed, self.code as usize, &self.origin);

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
        grpc.start(Rpc::KvPut, None).end(Code::Ok);
        grpc.start(Rpc::KvPut, None).end(Code::Unknown);
        drop(grpc.start(Rpc::KvPut, None));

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
