//! Reads back the history since the last audit after a restart, and compares it with what the
//! clients observed and with the keys and leases that the server has now.

use prost::bytes::Bytes;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::history::check::{self, LeaseHeaders};
use tenure_harness::history::{FinalHistory, Operation, Recorder, Recording, Request, grpc};
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;

use super::TIMEOUT;
use super::leases::{self, Leases};
use super::watcher::Watcher;

/// State at the last audit.
pub struct Audit {
    revision: i64,
    pairs: Vec<KeyValue>,
    leases: Leases,
}

impl Audit {
    pub fn new() -> Audit {
        Audit { revision: 1, pairs: Vec::new(), leases: Leases::new() }
    }

    /// Checks and removes the recorded operations, none of which may be in progress. Returns
    /// statistics for the log.
    pub async fn run(&mut self, endpoint: &str, recorder: &Recorder, watchers: &mut [Watcher]) -> String {
        let first = self.revision;
        let (last, pairs) = read_all(endpoint, 0).await;
        assert!(last >= first, "the revision went back from {first} to {last}");

        let read_back = tokio::time::timeout(TIMEOUT, grpc::read_history(endpoint, 0, first, last, recorder));
        let read_back = read_back.await.ok().flatten();
        let read_back = read_back.unwrap_or_else(|| panic!("cannot read the history from {first} to {last}"));
        let history = FinalHistory::after(first, std::mem::take(&mut self.pairs), read_back.changes());
        let revisions = history.changes().iter().map(|change| change.revision);
        assert!(revisions.eq(first + 1..=last), "a revision from {first} to {last} is missing or repeated");

        let mut recording = Recording { operations: recorder.take(), watches: vec![read_back] };
        for watcher in watchers {
            recording.watches.push(watcher.take_received(&history).await);
        }
        let verdict = check::all(&recording, &history, LeaseHeaders::Linearizable);
        if let Some(finding) = verdict.findings.first() {
            panic!("{} findings, of which the first is {finding}", verdict.findings.len());
        }
        assert!(verdict.expiries.is_empty(), "leases expired at the revisions {:?}", verdict.expiries);

        // The server's keys must match the history, both now and at a past revision.
        assert_eq!(history.range(b"\0", b"\0", last), pairs, "the current keys");
        let middle = first + (last - first) / 2;
        let (_, middle_pairs) = read_all(endpoint, middle).await;
        assert_eq!(history.range(b"\0", b"\0", middle), middle_pairs, "as of revision {middle}");

        let operations = recording.operations;
        let leases = leases::check(endpoint, std::mem::take(&mut self.leases), &operations, &history).await;
        *self = Audit { revision: last, pairs, leases };

        format!(
            "{} operations, {} writes acknowledged, {} applied without a response, {} leases, revision {last}",
            operations.len(),
            operations.iter().filter_map(Operation::acknowledged_revision).count(),
            verdict.unknown_applied,
            self.leases.len(),
        )
    }

    /// Compacts the history up to the last audited revision, which all watchers have seen. The next
    /// kill may interrupt the compaction.
    pub async fn compact(&self, endpoint: &str) {
        let channel = grpc::connect(endpoint).await.expect("the server is ready");
        match grpc::send(channel, &Request::Compact { revision: self.revision }).await {
            Ok(_) => {}
            // Nothing was written since the last compaction.
            Err(status) if status.message().contains("has been compacted") => {}
            Err(status) => panic!("compacting at {}: {status:?}", self.revision),
        }
    }
}

/// Returns the latest revision, and all key-value pairs at `revision` (0 for the latest).
async fn read_all(endpoint: &str, revision: i64) -> (i64, Vec<KeyValue>) {
    let client = KvClient::connect(endpoint.to_owned()).await.expect("the server is ready");
    let zero = Bytes::from_static(b"\0");
    let request = RangeRequest { key: zero.clone(), range_end: zero, revision, ..Default::default() };
    let mut client = client.max_decoding_message_size(usize::MAX);
    let response = client.range(request).await.expect("a read of everything").into_inner();
    (response.header.expect("a header").revision, response.kvs)
}
