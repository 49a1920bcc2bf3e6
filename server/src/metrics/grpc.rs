//! Metrics of every RPC on the client port, with the names of go-grpc-prometheus that etcd's
//! dashboards and alerts read. The methods are read from the descriptors once, and all their codes
//! exist from then on. Each call costs one lookup by path.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ::metrics::HistogramFn;
use prost::Message;
use prost_reflect::prost_types::{FileDescriptorSet, MethodDescriptorProto};
use tenure_proto::GRPC_CODES;

use super::buckets::{Buckets, Snapshot};
use super::{Counter, Registry, SlowLog, Stopwatch};

const OK: usize = 0;
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;

/// Package of services for members, which clients cannot call.
const INTERNAL_PACKAGE: &str = "tenure.internal";
/// Package whose unary calls should complete promptly. Others, such as acquiring a lock, may
/// wait on purpose.
const ETCD_PACKAGE: &str = "etcdserverpb";
/// Unary methods whose duration says nothing about the server's speed.
const WAITING: [&str; 3] =
    ["/tenure.v1.Locks/Acquire", "/v3electionpb.Election/Campaign", "/v3lockpb.Lock/Lock"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// True if the request, or the response, is a stream.
    pub client_streaming: bool,
    pub server_streaming: bool,
}

impl Kind {
    pub const fn is_unary(self) -> bool {
        !self.client_streaming && !self.server_streaming
    }

    fn label(self) -> &'static str {
        match (self.client_streaming, self.server_streaming) {
            (false, false) => "unary",
            (false, true) => "server_stream",
            (true, false) => "client_stream",
            (true, true) => "bidi_stream",
        }
    }
}

/// All methods by path.
pub struct Grpc {
    methods: HashMap<String, Arc<Method>>,
}

pub struct Method {
    pub kind: Kind,
    path: String,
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
        let files =
            FileDescriptorSet::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");
        let slow = Arc::new(SlowLog::new(slow));

        let mut methods = HashMap::new();
        for file in files.file.iter().filter(|file| file.package() != INTERNAL_PACKAGE) {
            for service in &file.service {
                for method in &service.method {
                    let method = Method::new(registry, file.package(), service.name(), method, &slow);
                    methods.insert(method.path.clone(), Arc::new(method));
                }
            }
        }
        Grpc { methods }
    }

    /// Returns the metrics of the gRPC method at `path`, or `None` if the method is unknown.
    pub fn method(&self, path: &str) -> Option<&Arc<Method>> {
        self.methods.get(path)
    }

    /// Returns the durations of all completed unary calls, except those that wait on purpose.
    pub fn prompt_calls(&self) -> Snapshot {
        let is_prompt =
            |method: &&Arc<Method>| method.kind.is_unary() && !WAITING.contains(&method.path.as_str());
        let snapshots = self.methods.values().filter(is_prompt).map(|method| method.duration.read());
        snapshots.reduce(Snapshot::plus).unwrap_or_default()
    }
}

/// Returns the counter that etcd has for the requests of this method, or a no-op if it has none.
fn etcd_request_counter(registry: &Registry, service: &str, method: &str) -> Counter {
    let counter = |name, help| registry.counter((name, help), &[]);
    match (service, method) {
        ("etcdserverpb.KV", "Range") => counter(
            "etcd_mvcc_range_total",
            "Range requests received by this member, excluding those in transactions.",
        ),
        ("etcdserverpb.KV", "Txn") => counter("etcd_mvcc_txn_total", "Transactions received by this member."),
        _ => Counter::noop(),
    }
}

impl Method {
    fn new(
        registry: &Registry,
        package: &str,
        service: &str,
        method: &MethodDescriptorProto,
        slow: &Arc<SlowLog>,
    ) -> Method {
        let kind =
            Kind { client_streaming: method.client_streaming(), server_streaming: method.server_streaming() };
        let service = format!("{package}.{service}");
        let labels =
            [("grpc_type", kind.label()), ("grpc_service", service.as_str()), ("grpc_method", method.name())];
        let counter = |name, help| registry.counter((name, help), &labels);
        let handled = |code| {
            let [type_label, service_label, method_label] = labels;
            let with_code = [type_label, service_label, method_label, ("grpc_code", code)];
            registry.counter(("grpc_server_handled_total", "RPCs completed, by status code."), &with_code)
        };
        let warns_if_slow = kind.is_unary() && package == ETCD_PACKAGE;

        Method {
            kind,
            path: format!("/{service}/{}", method.name()),
            slow: warns_if_slow.then(|| slow.clone()),
            started: counter("grpc_server_started_total", "RPCs started."),
            received: counter("grpc_server_msg_received_total", "Messages received."),
            sent: counter("grpc_server_msg_sent_total", "Messages sent."),
            handled: GRPC_CODES.map(handled),
            duration: registry.buckets(
                ("grpc_server_handling_seconds", "Duration of RPCs; for streams, until the stream ends."),
                &labels,
            ),
            etcd_counter: etcd_request_counter(registry, &service, method.name()),
        }
    }

    pub fn received(&self, messages: u64) {
        self.received.increment(messages);
    }

    pub fn sent(&self, messages: u64) {
        self.sent.increment(messages);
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
                method = self.path,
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
pub struct Call {
    method: Arc<Method>,
    stopwatch: Stopwatch,
    ended: bool,
}

impl Call {
    pub fn start(method: &Arc<Method>) -> Call {
        method.started.increment(1);
        method.etcd_counter.increment(1);
        // A single request is counted here. Streamed messages are counted as they arrive.
        if !method.kind.client_streaming {
            method.received.increment(1);
        }
        Call { method: method.clone(), stopwatch: Stopwatch::start(), ended: false }
    }

    pub fn method(&self) -> &Arc<Method> {
        &self.method
    }

    /// Records that the call ended with this gRPC status code. An invalid code counts as `Unknown`.
    pub fn end(mut self, code: i32) {
        let code = usize::try_from(code).unwrap_or(UNKNOWN);
        self.record_end(if code < GRPC_CODES.len() { code } else { UNKNOWN });
    }

    /// Records the end of the call, and warns if it was slow. `code` is the numeric gRPC status
    /// code.
    fn record_end(&mut self, code: usize) {
        self.ended = true;
        self.method.handled[code].increment(1);

        let elapsed = self.stopwatch.elapsed();
        self.method.duration.record(elapsed.as_secs_f64());
        self.method.warn_if_slow(elapsed, code);

        // A single response is counted here. Streamed messages are counted as they are sent.
        if code == OK && !self.method.kind.server_streaming {
            self.method.sent.increment(1);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.ended {
            self.record_end(CANCELED);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_method_has_a_series_for_every_code() {
        let registry = Registry::default();
        let grpc = Grpc::new(&registry, Duration::MAX);
        let put = grpc.method("/etcdserverpb.KV/Put").unwrap();
        assert!(put.kind.is_unary());
        assert!(grpc.method("/tenure.v1.Locks/Acquire").is_some());
        assert!(grpc.method("/tenure.internal.Forwarding/Propose").is_none() && grpc.method("/x").is_none());

        Call::start(put).end(0);
        Call::start(put).end(99);
        drop(Call::start(put));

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
