//! Delivery to watchers: etcd's rules for a watch stream and those of the hub, one test per rule.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::WatchCreateRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::range::prefix_end;
use tenure_state::{
    Change, CreateError, Created, Delivery, Event, HistoryRequest, Interval, Limits, Previous, Pull,
    RecordId, Revision, StreamId, WatchId, WatchSpec, WatchStats, Watchers,
};

const SMALL: Limits = Limits {
    ring_changes: 4,
    ring_bytes: 1 << 20,
    pending: 3,
    batch_revisions: 1_000,
    batch_bytes: 1 << 20,
    step_cost: 1_000,
    fragment_bytes: 200,
};

enum Op {
    Put(&'static str),
    PutSized(&'static str, usize),
    Delete(&'static str),
}
use Op::{Delete, Put, PutSized};

fn change(revision: i64, ops: &[Op]) -> Arc<Change> {
    let event = |(sub, op): (usize, &Op)| {
        let (key, bytes, tombstone) = match op {
            Put(key) => (*key, 1, false),
            PutSized(key, bytes) => (*key, *bytes, false),
            Delete(key) => (*key, 0, true),
        };
        let value = Bytes::from(vec![b'v'; bytes]);
        let kv = KeyValue { key: Bytes::from(key), mod_revision: revision, value, ..KeyValue::default() };
        Event {
            record_id: RecordId { main: revision, sub: sub as u32, tombstone },
            key: key.as_bytes().into(),
            record: kv.encode_to_vec().into(),
            previous: Previous::Nothing,
        }
    };

    let events = ops.iter().enumerate().map(event).collect();
    Arc::new(Change { revision: Revision(revision), events })
}

/// A hub whose store starts at revision 1, and the history of its changes.
struct Hub {
    watchers: Watchers,
    history: Vec<Arc<Change>>,
}

impl Hub {
    fn new(limits: Limits) -> Hub {
        Hub { watchers: Watchers::new(limits, Revision(1), Revision(0)), history: Vec::new() }
    }

    fn publish(&mut self, ops: &[Op]) -> Vec<StreamId> {
        let change = change(self.watchers.current().0 + 1, ops);
        self.history.push(change.clone());
        self.watchers.publish(change).to_vec()
    }

    fn publish_puts(&mut self, key: &'static str, times: usize) {
        for _ in 0..times {
            self.publish(&[Put(key)]);
        }
    }

    /// Opens a stream with one watcher.
    fn watch(&mut self, spec: WatchSpec) -> StreamId {
        let stream = self.watchers.open_stream();
        self.watchers.create(stream, &spec).unwrap();
        stream
    }

    fn pull(&mut self, stream: StreamId) -> String {
        show(self.watchers.pull(stream))
    }

    /// Pulls a request for history. Returns it together with its text from `show`.
    fn pull_request(&mut self, stream: StreamId) -> (HistoryRequest, String) {
        let pull = self.watchers.pull(stream);
        let Pull::NeedHistory(request) = pull.clone() else {
            panic!("expected a history request, got {pull:?}")
        };
        (request, show(pull))
    }

    /// Pulls until the stream is idle, and answers requests for history. Returns everything else as
    /// text.
    fn drain(&mut self, stream: StreamId) -> Vec<String> {
        let mut output = Vec::new();
        loop {
            match self.watchers.pull(stream) {
                Pull::Idle => return output,
                Pull::Again => {}
                Pull::NeedHistory(request) => {
                    self.watchers.receive_history(&request, request.upto, &self.history)
                }
                other => output.push(show(other)),
            }
        }
    }
}

/// Formats a response as `id@header: revision+key revision-key …`, with `~` after the header for a
/// fragment.
fn show(pull: Pull) -> String {
    let event = |event: &Event| {
        let sign = if event.record_id.tombstone { '-' } else { '+' };
        format!(" {}{sign}{}", event.record_id.main, String::from_utf8_lossy(&event.key))
    };

    match pull {
        Pull::Events(Delivery { watch_id, header_revision, fragment, pieces, .. }) => {
            let more = if fragment { "~" } else { "" };
            let events: String = pieces.iter().flat_map(|piece| piece.events()).map(event).collect();
            format!("{}@{header_revision}{more}:{events}", watch_id.0)
        }
        Pull::Canceled { watch_id, compact_revision } => {
            format!("{} canceled, compacted {compact_revision}", watch_id.0)
        }
        Pull::Progress { watch_id, header_revision } => format!("{}@{header_revision}", watch_id.0),
        Pull::NeedHistory(request) => {
            format!("{} needs {}..={}", request.watch_id.0, request.from, request.upto)
        }
        Pull::Again => "again".into(),
        Pull::Idle => "idle".into(),
    }
}

fn key(key: &str) -> WatchSpec {
    WatchSpec::new(Interval::new(key.as_bytes(), b""), Revision(0))
}

fn prefix(prefix: &str) -> WatchSpec {
    WatchSpec::new(Interval::new(prefix.as_bytes(), &prefix_end(prefix.as_bytes())), Revision(0))
}

fn everything() -> WatchSpec {
    WatchSpec::new(Interval::new(b"\0", b"\0"), Revision(0))
}

fn from(start: i64, spec: WatchSpec) -> WatchSpec {
    WatchSpec { start: Revision(start), ..spec }
}

fn with_id(watch_id: i64, spec: WatchSpec) -> WatchSpec {
    WatchSpec { watch_id: WatchId(watch_id), ..spec }
}

// Creation.

#[test]
fn watch_treats_empty_key_as_smallest_key() {
    let request = WatchCreateRequest::default();
    assert_eq!(WatchSpec::from(&request).interval, Interval::Key(Box::new([0])));
    let request = WatchCreateRequest { range_end: Bytes::from_static(b"\0"), ..request };
    assert_eq!(WatchSpec::from(&request).interval, Interval::From(Box::new([0])));
}

#[test]
fn create_request_converts_to_watch_spec() {
    let request = WatchCreateRequest {
        key: Bytes::from_static(b"a"),
        range_end: Bytes::from_static(b"b"),
        start_revision: 7,
        progress_notify: true,
        filters: vec![1, 0, 9],
        prev_kv: true,
        watch_id: 5,
        fragment: true,
    };
    let spec = WatchSpec {
        watch_id: WatchId(5),
        interval: Interval::new(b"a", b"b"),
        start: Revision(7),
        progress_notify: true,
        no_put: true,
        no_delete: true,
        prev_kv: true,
        fragment: true,
    };

    assert_eq!(WatchSpec::from(&request), spec);
}

#[test]
fn watch_without_start_begins_after_current_revision() {
    let mut hub = Hub::new(SMALL);
    hub.publish(&[Put("a")]);

    let stream = hub.watchers.open_stream();
    let created = Created { watch_id: WatchId(0), revision: Revision(2) };
    assert_eq!(hub.watchers.create(stream, &key("a")), Ok(created));
    assert_eq!(hub.pull(stream), "idle");

    hub.publish(&[Put("a")]);
    assert_eq!(hub.drain(stream), ["0@3: 3+a"]);
}

#[test]
fn start_revision_is_inclusive() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 3);
    let stream = hub.watch(from(3, key("a")));
    assert_eq!(hub.drain(stream), ["0@4: 3+a 4+a"]);
}

#[test]
fn negative_start_revision_is_rejected_as_compacted() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watchers.open_stream();

    // The start is checked before the range.
    let spec = WatchSpec::new(Interval::new(b"b", b"a"), Revision(-1));
    let error = hub.watchers.create(stream, &spec).unwrap_err();
    assert_eq!(error, CreateError::NegativeStart);
    assert_eq!(error.to_string(), "etcdserver: mvcc: required revision has been compacted");
}

#[test]
fn empty_range_is_rejected() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watchers.open_stream();
    for end in [b"a", b"b"] {
        let spec = WatchSpec::new(Interval::new(b"b", end), Revision(0));
        let error = hub.watchers.create(stream, &spec).unwrap_err();
        assert_eq!(error.to_string(), "mvcc: watcher range is empty");
    }
}

#[test]
fn duplicate_and_reserved_watch_ids_are_rejected() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(with_id(7, key("a")));
    for id in [7, -1] {
        let error = hub.watchers.create(stream, &with_id(id, key("b"))).unwrap_err();
        assert_eq!(error.to_string(), "mvcc: duplicate watch ID provided on the WatchStream");
    }

    let other = hub.watchers.open_stream();
    assert!(hub.watchers.create(other, &with_id(7, key("a"))).is_ok(), "ids are scoped to a stream");
}

#[test]
fn assigned_watch_ids_skip_taken_ids_and_are_never_reused() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watchers.open_stream();
    let mut create = |spec| hub.watchers.create(stream, &spec).unwrap().watch_id.0;
    assert_eq!(create(with_id(1, key("a"))), 1);
    assert_eq!(create(with_id(-5, key("a"))), -5);
    assert_eq!([(); 3].map(|()| create(key("a"))), [0, 2, 3]);

    assert!(hub.watchers.cancel(stream, WatchId(3)));
    assert_eq!(hub.watchers.create(stream, &key("a")).unwrap().watch_id, WatchId(4));
}

#[test]
fn watch_from_future_revision_skips_earlier_events() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(from(4, key("a")));
    assert_eq!(hub.publish(&[Put("a")]), []);
    assert_eq!(hub.publish(&[Put("a")]), []);
    assert_eq!(hub.drain(stream), Vec::<String>::new());

    assert_eq!(hub.publish(&[Put("a")]), [stream]);
    assert_eq!(hub.drain(stream), ["0@4: 4+a"]);
}

#[test]
fn watch_from_compacted_revision_is_created_then_canceled() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 3);
    hub.watchers.compacted(Revision(3));

    let stream = hub.watchers.open_stream();
    assert!(hub.watchers.create(stream, &from(2, key("a"))).is_ok());
    // The ring still holds the change, but the client gets the same response as from every other
    // member.
    assert_eq!(hub.drain(stream), ["0 canceled, compacted 3"]);
    hub.publish(&[Put("a")]);
    assert_eq!(hub.drain(stream), Vec::<String>::new());

    hub.watchers.create(stream, &from(3, key("a"))).unwrap();
    assert_eq!(hub.drain(stream), ["1@5: 3+a 4+a 5+a"], "the compaction revision itself is available");
}

#[test]
fn stream_counts_the_memory_of_its_watchers_with_their_keys() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    let short = hub.watchers.memory_bytes(stream);
    hub.watchers.create(stream, &key(&"a".repeat(1_001))).unwrap();
    assert_eq!(hub.watchers.memory_bytes(stream), 2 * short + 2_000);

    hub.watchers.cancel(stream, WatchId(1));
    assert_eq!(hub.watchers.memory_bytes(stream), short);
}

// Cancellation.

#[test]
fn cancel_of_unknown_id_is_ignored() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    assert!(!hub.watchers.cancel(stream, WatchId(9)));
    assert!(hub.watchers.cancel(stream, WatchId(0)));
    assert!(!hub.watchers.cancel(stream, WatchId(0)));
}

#[test]
fn cancel_drops_pending_events() {
    let mut hub = Hub::new(SMALL);
    let fragment = WatchSpec { fragment: true, ..prefix("a") };
    let stream = hub.watch(fragment);
    hub.watchers.create(stream, &key("a1")).unwrap();
    hub.publish(&[PutSized("a1", 150), PutSized("a2", 150)]);
    hub.publish(&[Put("a1")]);

    assert_eq!(hub.pull(stream), "1@2: 2+a1");
    assert_eq!(hub.pull(stream), "0@2~: 2+a1");
    assert!(hub.watchers.cancel(stream, WatchId(0)), "a fragment is still pending");
    assert_eq!(hub.drain(stream), ["1@3: 3+a1"]);
}

#[test]
fn compacted_watcher_keeps_its_id_until_canceled() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 3);
    hub.watchers.compacted(Revision(3));

    let stream = hub.watch(from(2, with_id(5, key("a"))));
    assert_eq!(hub.drain(stream), ["5 canceled, compacted 3"]);

    assert_eq!(hub.watchers.create(stream, &with_id(5, key("a"))), Err(CreateError::DuplicateId));
    assert!(hub.watchers.cancel(stream, WatchId(5)));
    assert_eq!(hub.watchers.stats(), WatchStats { streams: 1, ..WatchStats::default() });
}

#[test]
fn closing_stream_removes_its_watchers() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &from(1, prefix("a"))).unwrap();
    hub.publish(&[Put("a")]);

    hub.watchers.close_stream(stream);
    hub.watchers.close_stream(stream);
    assert_eq!(hub.watchers.stats(), WatchStats::default());

    let other = hub.watch(key("a"));
    assert_ne!(other, stream);
    assert_eq!(hub.publish(&[Put("a")]), [other]);
    assert_eq!(hub.pull(stream), "idle");
    assert!(!hub.watchers.cancel(stream, WatchId(0)));
    hub.watchers.close_stream(stream);
    assert_eq!(hub.drain(other), ["0@3: 3+a"]);
}

// Delivery.

#[test]
fn live_event_header_has_revision_of_event() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(prefix("a"));
    hub.publish_puts("a", 2);
    hub.publish(&[Put("b")]);
    assert_eq!(hub.drain(stream), ["0@2: 2+a", "0@3: 3+a"]);
}

#[test]
fn events_of_one_revision_arrive_together_in_order() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(prefix("a"));
    hub.publish(&[Put("a2"), Put("b"), Delete("a1"), PutSized("a3", 10_000)]);
    assert_eq!(hub.drain(stream), ["0@2: 2+a2 2-a1 2+a3"]);
}

#[test]
fn catch_up_is_batched_with_current_header_revision() {
    let limits = Limits { batch_revisions: 3, ring_changes: 100, ..SMALL };
    let mut hub = Hub::new(limits);
    hub.publish_puts("a", 4);
    hub.publish(&[Put("b")]);
    hub.publish(&[Put("a")]);

    let stream = hub.watch(from(1, key("a")));
    assert_eq!(hub.drain(stream), ["0@7: 2+a 3+a 4+a", "0@7: 5+a 7+a"]);

    hub.publish(&[Put("a")]);
    assert_eq!(hub.drain(stream), ["0@8: 8+a"], "the watcher has caught up");
}

#[test]
fn batch_size_limit_never_splits_a_revision() {
    let limits = Limits { batch_bytes: 250, ring_changes: 100, ..SMALL };
    let mut hub = Hub::new(limits);
    for _ in 0..3 {
        hub.publish(&[PutSized("a1", 100), PutSized("a2", 100)]);
    }

    let stream = hub.watch(from(1, prefix("a")));
    assert_eq!(hub.drain(stream), ["0@4: 2+a1 2+a2", "0@4: 3+a1 3+a2", "0@4: 4+a1 4+a2"]);
}

#[test]
fn filters_omit_events_and_empty_responses() {
    let mut hub = Hub::new(SMALL);
    let no_put = hub.watch(WatchSpec { no_put: true, ..prefix("a") });
    let no_delete = hub.watch(WatchSpec { no_delete: true, ..prefix("a") });

    assert_eq!(hub.publish(&[Put("a1")]), [no_delete]);
    assert_eq!(hub.publish(&[Delete("a1")]), [no_put]);
    hub.publish(&[Put("a1"), Delete("a2"), Put("a3")]);
    assert_eq!(hub.drain(no_put), ["0@3: 3-a1", "0@4: 4-a2"]);
    assert_eq!(hub.drain(no_delete), ["0@2: 2+a1", "0@4: 4+a1 4+a3"]);

    let late = hub.watch(from(1, WatchSpec { no_put: true, ..prefix("a") }));
    assert_eq!(hub.drain(late), ["0@4: 3-a1 4-a2"], "when catching up as well");
}

#[test]
fn large_response_is_fragmented_only_on_request() {
    let mut hub = Hub::new(SMALL);
    let whole = hub.watch(prefix("a"));
    let split = hub.watch(WatchSpec { fragment: true, ..prefix("a") });

    hub.publish(&[PutSized("a1", 90), PutSized("a2", 20), PutSized("a3", 90), PutSized("a4", 500)]);
    hub.publish(&[PutSized("a5", 500)]);

    assert_eq!(hub.drain(whole), ["0@2: 2+a1 2+a2 2+a3 2+a4", "0@3: 3+a5"]);
    let pieces = ["0@2~: 2+a1 2+a2", "0@2~: 2+a3", "0@2: 2+a4", "0@3: 3+a5"];
    assert_eq!(hub.drain(split), pieces, "an event is never split");
}

#[test]
fn fragments_of_one_response_are_consecutive() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(WatchSpec { fragment: true, ..prefix("a") });
    hub.watchers.create(stream, &prefix("a1")).unwrap();
    hub.publish(&[PutSized("a1", 150), PutSized("a2", 150)]);
    assert_eq!(hub.drain(stream), ["0@2~: 2+a1", "0@2: 2+a2", "1@2: 2+a1"]);
}

#[test]
fn delivery_carries_prev_kv_flag() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(WatchSpec { prev_kv: true, ..key("a") });
    hub.publish(&[Put("a")]);

    let Pull::Events(delivery) = hub.watchers.pull(stream) else { panic!("expected an event") };
    assert!(delivery.prev_kv);
    assert_eq!(delivery.events().count(), 1);
    assert_eq!(delivery.pieces[0].revision(), Revision(2));
}

#[test]
fn each_interval_kind_matches_only_its_keys() {
    let mut hub = Hub::new(Limits { pending: 100, ring_changes: 100, ..SMALL });
    let range = |start: &[u8], end: &[u8]| WatchSpec::new(Interval::new(start, end), Revision(0));
    let specs = [key("ab"), prefix("a"), prefix("ab"), range(b"aa", b"ac"), range(b"b", b"\0"), everything()];
    let streams = specs.map(|spec| hub.watch(spec));
    for key in ["a", "aa", "ab", "abc", "ac", "b", "c"] {
        hub.publish(&[Put(key)]);
    }

    let mut received_keys = |stream| {
        let output = hub.drain(stream);
        output.iter().map(|line| line.split('+').nth(1).unwrap().to_owned()).collect::<Vec<_>>().join(" ")
    };
    let received = streams.map(&mut received_keys);
    assert_eq!(received, ["ab", "a aa ab abc ac", "ab abc", "aa ab abc", "b c", "a aa ab abc ac b c"]);
}

#[test]
fn watchers_of_one_stream_are_served_round_robin() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &everything()).unwrap();
    hub.publish_puts("a", 3);

    let output = hub.drain(stream);
    assert_eq!(output, ["0@2: 2+a", "1@2: 2+a", "0@3: 3+a", "1@3: 3+a", "0@4: 4+a", "1@4: 4+a"]);
}

// Waking.

#[test]
fn matching_stream_is_woken_once_until_drained() {
    let mut hub = Hub::new(SMALL);
    let both = hub.watch(key("a"));
    hub.watchers.create(both, &prefix("a")).unwrap();
    let other = hub.watch(key("b"));

    assert_eq!(hub.publish(&[Put("a")]), [both]);
    assert_eq!(hub.publish(&[Put("a"), Put("b")]), [other]);
    hub.pull(both);
    assert_eq!(hub.publish(&[Put("a")]), [], "the stream has not been drained");

    hub.drain(both);
    assert_eq!(hub.publish(&[Put("a")]), [both]);
    assert_eq!(hub.publish(&[Put("c")]), []);
}

// Falling behind.

#[test]
fn slow_watcher_is_served_from_ring() {
    let mut hub = Hub::new(Limits { ring_changes: 100, ..SMALL });
    let stream = hub.watch(key("a"));
    hub.publish(&[Put("b")]);
    hub.publish_puts("a", 5);

    assert_eq!(hub.watchers.stats(), WatchStats { streams: 1, watchers: 1, slow: 1, pending: 0, lag: 5 });
    assert_eq!(hub.drain(stream), ["0@7: 3+a 4+a 5+a 6+a 7+a"]);
    assert_eq!(hub.watchers.stats().slow, 0);

    hub.publish(&[Put("a")]);
    assert_eq!((hub.watchers.stats().pending, hub.watchers.stats().lag), (1, 1));
    assert_eq!(hub.drain(stream), ["0@8: 8+a"]);
}

#[test]
fn watcher_behind_ring_is_served_from_history() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.publish(&[Put("a")]);
    hub.publish_puts("b", 6);

    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 2..=4");
    assert_eq!(hub.pull(stream), "idle", "the watcher waits for history");
    hub.watchers.receive_history(&request, Revision(4), &hub.history);
    assert_eq!(hub.drain(stream), ["0@8: 2+a"]);

    hub.publish(&[Put("a")]);
    assert_eq!(hub.drain(stream), ["0@9: 9+a"]);
}

#[test]
fn history_beyond_the_request_replaces_the_scan_of_the_ring() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.publish(&[Put("a")]);
    hub.publish_puts("b", 6);

    // The store can be ahead of the watchers.
    let (request, _) = hub.pull_request(stream);
    hub.watchers.receive_history(&request, Revision(20), &hub.history);
    assert_eq!(hub.drain(stream), ["0@8: 2+a"]);

    hub.publish(&[Put("a")]);
    assert_eq!(hub.drain(stream), ["0@9: 9+a"]);
}

#[test]
fn history_can_arrive_in_parts_between_changes() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 8);
    let stream = hub.watch(from(2, key("a")));

    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 2..=5");
    hub.watchers.receive_history(&request, Revision(3), &hub.history);
    hub.publish_puts("a", 3);
    assert_eq!(hub.pull(stream), "0@9: 2+a 3+a", "the header has the revision of the history read");

    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 4..=8");
    hub.watchers.receive_history(&request, Revision(8), &hub.history);
    assert_eq!(hub.drain(stream), ["0@12: 4+a 5+a 6+a 7+a 8+a", "0@12: 9+a 10+a 11+a 12+a"]);
}

#[test]
fn history_for_canceled_watcher_is_dropped() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 8);
    let stream = hub.watch(from(2, with_id(5, key("a"))));
    let (first, output) = hub.pull_request(stream);
    assert_eq!(output, "5 needs 2..=5");

    hub.watchers.cancel(stream, WatchId(5));
    hub.watchers.receive_history(&first, first.upto, &hub.history);
    assert_eq!(hub.pull(stream), "idle");

    // A new watcher with the same id and start revision may have another range, so it must not get
    // the old history.
    hub.watchers.create(stream, &from(2, with_id(5, prefix("a")))).unwrap();
    let (second, output) = hub.pull_request(stream);
    assert_eq!(output, "5 needs 2..=5");
    hub.watchers.receive_history(&first, first.upto, &hub.history);
    assert_eq!(hub.pull(stream), "idle");

    hub.watchers.close_stream(stream);
    hub.watchers.receive_history(&second, second.upto, &hub.history);
    assert_eq!(hub.pull(stream), "idle");
}

#[test]
fn pending_history_does_not_block_other_watchers() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 8);
    let stream = hub.watch(from(2, key("a")));
    hub.watchers.create(stream, &key("a")).unwrap();
    assert_eq!(hub.pull(stream), "0 needs 2..=5");

    assert_eq!(hub.publish(&[Put("a")]), [stream]);
    assert_eq!(hub.pull(stream), "1@10: 10+a");
    assert_eq!(hub.pull(stream), "idle");
}

#[test]
fn compaction_cancels_only_lagging_watchers() {
    let mut hub = Hub::new(SMALL);
    let slow = hub.watch(key("a"));
    let idle = hub.watch(key("c"));
    hub.publish_puts("a", 8);

    hub.watchers.compacted(Revision(5));
    assert_eq!(hub.drain(slow), ["0 canceled, compacted 5"]);
    hub.publish(&[Put("c")]);
    assert_eq!(hub.drain(idle), ["0@10: 10+c"]);
}

#[test]
fn slow_watcher_within_ring_survives_compaction() {
    let mut hub = Hub::new(Limits { ring_changes: 100, ..SMALL });
    let slow = hub.watch(key("a"));
    hub.publish_puts("a", 5);
    hub.watchers.compacted(Revision(5));
    assert_eq!(hub.drain(slow), ["0@6: 2+a 3+a 4+a 5+a 6+a"]);
}

#[test]
fn compaction_during_history_read_cancels_watcher() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 8);
    let stream = hub.watch(from(2, key("a")));
    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 2..=5");

    hub.watchers.history_compacted(&request, Revision(4));
    assert_eq!(hub.drain(stream), ["0 canceled, compacted 4"]);
}

#[test]
fn watchers_catch_up_from_history_after_snapshot() {
    let mut hub = Hub::new(SMALL);
    let late = hub.watch(key("a"));
    let idle = hub.watch(key("b"));
    let future = hub.watch(from(9, key("a")));
    hub.publish(&[Put("a")]);
    for revision in 3..=6 {
        hub.history.push(change(revision, &[Put("a"), Put("b")]));
    }

    assert_eq!(hub.watchers.restored(Revision(6), Revision(0)), [idle], "the other was woken before");
    assert_eq!(hub.drain(late), ["0@6: 2+a 3+a 4+a 5+a 6+a"]);
    assert_eq!(hub.drain(idle), ["0@6: 3+b 4+b 5+b 6+b"]);

    for _ in 7..=9 {
        hub.publish(&[Put("a")]);
    }
    assert_eq!(hub.drain(future), ["0@9: 9+a"]);
}

#[test]
fn pull_scans_bounded_number_of_events() {
    let mut hub = Hub::new(Limits { ring_changes: 100, step_cost: 5, ..SMALL });
    hub.publish_puts("b", 7);
    hub.publish(&[Put("a")]);
    let stream = hub.watch(from(1, key("a")));

    // Revision 1 precedes the first change. The store has nothing to read there and returns no
    // changes.
    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 1..=1");
    hub.watchers.receive_history(&request, Revision(1), &[]);
    assert_eq!(hub.pull(stream), "again");
    assert_eq!(hub.pull(stream), "0@9: 9+a");
    assert_eq!(hub.pull(stream), "idle");
}

#[test]
fn compaction_of_one_interval_cancels_no_watcher_of_another() {
    let mut hub = Hub::new(SMALL);
    hub.publish(&[Put("b")]);
    hub.publish_puts("a", 8);
    let stream = hub.watch(from(2, key("a")));
    let (request, _) = hub.pull_request(stream);
    hub.watchers.history_compacted(&request, Revision(4));

    let other = hub.watch(from(2, key("b")));
    assert_eq!(hub.drain(other), ["0@10: 2+b"]);
}

#[test]
fn large_change_takes_many_steps_and_progress_waits_for_it() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("b"));
    let ops: Vec<_> = (0..10_000).map(|_| Delete("a")).chain([Delete("b")]).collect();
    hub.watchers.enqueue(change(2, &ops));
    assert!(hub.watchers.progress_request(stream));

    for _ in 0..100 {
        assert_eq!(hub.watchers.advance(&mut 100), []);
        assert_eq!(hub.pull(stream), "idle");
    }
    assert_eq!(hub.watchers.advance(&mut 100), [stream]);
    assert_eq!(hub.drain(stream), ["0@2: 2-b", "-1@2"]);
}

// Progress.

#[test]
fn progress_request_gets_one_response_per_stream() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &key("b")).unwrap();
    hub.publish(&[Put("c")]);

    assert!(hub.watchers.progress_request(stream));
    assert_eq!(hub.drain(stream), ["-1@2"]);

    assert!(hub.watchers.progress_request(stream));
    assert!(hub.watchers.progress_request(stream));
    assert_eq!(hub.drain(stream), ["-1@2", "-1@2"], "each request gets a response");
}

#[test]
fn progress_follows_the_events_it_covers() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &everything()).unwrap();
    hub.publish_puts("a", 2);

    assert!(hub.watchers.progress_request(stream));
    assert_eq!(hub.pull(stream), "0@2: 2+a");
    hub.publish(&[Put("a")]);

    let output = hub.drain(stream);
    let progress = output.iter().position(|line| line.starts_with("-1")).unwrap();
    assert_eq!(output[progress], "-1@3");
    for event in ["0@3: 3+a", "1@2: 2+a", "1@3: 3+a"] {
        assert!(output[..progress].contains(&event.to_owned()), "{output:?}");
    }
}

#[test]
fn progress_is_never_below_a_sent_event() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &key("b")).unwrap();
    hub.publish_puts("a", 2);
    assert!(hub.watchers.progress_request(stream));

    hub.publish(&[Put("a")]);
    hub.publish(&[Put("b")]);
    assert_eq!(hub.drain(stream), ["0@2: 2+a", "1@5: 5+b", "0@3: 3+a", "0@4: 4+a", "-1@5"]);
}

#[test]
fn progress_request_is_ignored_while_a_watcher_lags() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("a", 8);
    let stream = hub.watch(key("a"));
    hub.watchers.create(stream, &from(2, key("a"))).unwrap();
    assert!(!hub.watchers.progress_request(stream));

    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "1 needs 2..=5");
    assert!(!hub.watchers.progress_request(stream));
    hub.watchers.receive_history(&request, Revision(5), &hub.history);
    assert!(!hub.watchers.progress_request(stream));

    assert_eq!(hub.drain(stream), ["1@9: 2+a 3+a 4+a 5+a", "1@9: 6+a 7+a 8+a 9+a"]);
    assert!(hub.watchers.progress_request(stream));
    assert_eq!(hub.drain(stream), ["-1@9"]);
}

#[test]
fn accepted_progress_request_waits_for_lagging_watcher() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(key("a"));
    hub.publish_puts("a", 2);
    assert!(hub.watchers.progress_request(stream));

    hub.publish_puts("a", 6);
    let (request, output) = hub.pull_request(stream);
    assert_eq!(output, "0 needs 2..=5");
    assert_eq!(hub.pull(stream), "idle");

    hub.watchers.receive_history(&request, Revision(5), &hub.history);
    assert_eq!(hub.drain(stream), ["0@9: 2+a 3+a 4+a 5+a", "0@9: 6+a 7+a 8+a 9+a", "-1@9"]);
}

#[test]
fn stream_without_watchers_reports_no_progress() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watchers.open_stream();
    assert!(!hub.watchers.progress_request(stream));
    assert_eq!(hub.drain(stream), Vec::<String>::new());
}

#[test]
fn future_watcher_reports_no_progress_before_start() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(from(2, WatchSpec { progress_notify: true, ..key("a") }));
    assert!(!hub.watchers.progress_request(stream));
    assert!(!hub.watchers.tick_progress(stream));

    hub.publish(&[Put("b")]);
    assert!(hub.watchers.tick_progress(stream));
    assert!(hub.watchers.progress_request(stream));
    assert_eq!(hub.drain(stream), ["0@2", "-1@2"]);
}

#[test]
fn periodic_progress_goes_only_to_idle_subscribers() {
    let mut hub = Hub::new(SMALL);
    let notify = |spec| WatchSpec { progress_notify: true, ..spec };
    let stream = hub.watch(notify(key("a")));
    hub.watchers.create(stream, &notify(key("b"))).unwrap();
    hub.watchers.create(stream, &key("c")).unwrap();
    hub.publish(&[Put("a")]);
    hub.drain(stream);

    assert!(hub.watchers.tick_progress(stream));
    assert_eq!(hub.drain(stream), ["1@2"]);
    assert!(hub.watchers.tick_progress(stream));
    assert_eq!(hub.drain(stream), ["0@2", "1@2"]);
}

#[test]
fn pending_events_replace_periodic_progress() {
    let mut hub = Hub::new(SMALL);
    let stream = hub.watch(WatchSpec { progress_notify: true, ..key("a") });
    hub.publish(&[Put("a")]);
    assert!(hub.watchers.tick_progress(stream));
    assert_eq!(hub.drain(stream), ["0@2: 2+a"]);
}

#[test]
fn lagging_watcher_reports_no_periodic_progress() {
    let mut hub = Hub::new(SMALL);
    hub.publish_puts("b", 3);
    let stream = hub.watch(from(2, WatchSpec { progress_notify: true, ..key("a") }));
    assert!(!hub.watchers.tick_progress(stream));
    assert_eq!(hub.drain(stream), Vec::<String>::new());

    assert!(hub.watchers.tick_progress(stream));
    assert_eq!(hub.drain(stream), ["0@4"]);
}
