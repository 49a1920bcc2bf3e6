//! Reads back the history since the last audit after a restart, and compares it with what the
//! clients observed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::bytes::Bytes;
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient};
use tenure_proto::etcdserverpb::{
    CompactionRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest,
};
use tenure_proto::mvccpb::{Event, KeyValue};

use super::TIMEOUT;
use super::journal::{Entries, Journal, Read};
use super::model::{self, Pairs, Write};
use super::watcher::{self, Change, Watcher};

/// State at the last audit.
pub struct Audit {
    revision: i64,
    pairs: Pairs,
    leases: BTreeMap<i64, i64>,
}

/// Statistics of an audit, for the log.
pub struct AuditStats {
    acknowledged: usize,
    unanswered: usize,
    matched: usize,
    reads: usize,
    leases: usize,
    revision: i64,
}

impl Audit {
    pub fn new() -> Audit {
        Audit { revision: 1, pairs: Pairs::new(), leases: BTreeMap::new() }
    }

    pub async fn run(&mut self, endpoint: &str, journal: &Journal, watchers: &mut [Watcher]) -> AuditStats {
        let mut entries = std::mem::take(&mut *journal.entries());
        let mut stats = AuditStats {
            acknowledged: entries.acknowledged.len(),
            unanswered: entries.unanswered.len(),
            matched: 0,
            reads: entries.reads.len(),
            leases: 0,
            revision: 0,
        };

        let (revision, pairs) = read_all(endpoint, 0).await;
        let history = history(endpoint, self.revision, revision).await;
        let middle = self.revision + (revision - self.revision) / 2;
        let mut middle_pairs = self.pairs.clone();

        let mut reads = BTreeMap::<i64, Vec<Read>>::new();
        for read in entries.reads.drain(..) {
            reads.entry(read.revision).or_default().push(read);
        }

        // Replay the history on the model, and check each read at its revision.
        self.check_reads(reads.remove(&self.revision));
        for (change_revision, events) in &history {
            assert_eq!(*change_revision, self.revision + 1, "a revision is missing");
            stats.matched += usize::from(self.match_revision(&mut entries, *change_revision, events));
            model::apply(&mut self.pairs, events);
            self.revision = *change_revision;
            self.check_reads(reads.remove(change_revision));
            if *change_revision == middle {
                middle_pairs = self.pairs.clone();
            }
        }
        assert!(entries.acknowledged.is_empty(), "acknowledged and lost: {:?}", entries.acknowledged);
        assert!(reads.is_empty(), "reads at missing revisions: {:?}", reads.keys());

        // The server's keys must match the model, both now and at a past revision.
        assert_eq!(
            self.pairs.values().collect::<Vec<_>>(),
            pairs.iter().collect::<Vec<_>>(),
            "the current keys"
        );
        let (_, pairs) = read_all(endpoint, middle).await;
        assert_eq!(
            middle_pairs.values().collect::<Vec<_>>(),
            pairs.iter().collect::<Vec<_>>(),
            "as of revision {middle}"
        );

        for watcher in watchers {
            watcher.assert_received(&history).await;
        }
        self.check_leases(endpoint, entries).await;

        stats.leases = self.leases.len();
        stats.revision = self.revision;
        stats
    }

    /// Compacts the history up to the last audited revision, which all watchers have seen. The next
    /// kill may interrupt the compaction.
    pub async fn compact(&self, endpoint: &str) {
        let mut client = KvClient::connect(endpoint.to_owned()).await.expect("the server is ready");
        let request = CompactionRequest { revision: self.revision, physical: false };
        match client.compact(request).await {
            Ok(_) => {}
            // Nothing was written since the last compaction.
            Err(status) if status.message().contains("has been compacted") => {}
            Err(status) => panic!("compacting at {}: {status:?}", self.revision),
        }
    }

    /// Checks that the events of a revision are exactly what one request makes of the previous
    /// state. Returns true if the clients did not know that this request happened, or at which
    /// revision.
    fn match_revision(&self, entries: &mut Entries, revision: i64, events: &[Event]) -> bool {
        let events: Vec<Event> = events.iter().cloned().map(|event| self.strip_prev_kv(event)).collect();
        if let Some(write) = entries.acknowledged.remove(&revision) {
            assert_eq!(
                write.events(&self.pairs, revision),
                events,
                "revision {revision} was acknowledged for {write:?}"
            );
            return false;
        }

        // The response to a revoke does not contain the revision at which it happened. The same
        // revoke cannot match twice, because it leaves no keys.
        if let Some(lease) = self.lease_of_first(&events)
            && (entries.revoked.contains(&lease) || entries.maybe_revoked.contains(&lease))
            && (Write::Revoke { lease }).events(&self.pairs, revision) == events
        {
            return true;
        }

        let index = entries.unanswered.iter().position(|write| write.events(&self.pairs, revision) == events);
        let Some(index) = index else {
            panic!(
                "revision {revision} matches no request: {events:?}\nthe next acknowledged: {:?}\nunanswered: {:?}",
                entries.acknowledged.iter().next(),
                entries.unanswered
            );
        };
        entries.unanswered.swap_remove(index);
        true
    }

    fn lease_of_first(&self, events: &[Event]) -> Option<i64> {
        let key = &events.first()?.kv.as_ref()?.key;
        Some(self.pairs.get(key)?.lease)
    }

    /// Checks the event's previous key-value pair and removes it, because not all event sources
    /// include one.
    fn strip_prev_kv(&self, mut event: Event) -> Event {
        let key = &event.kv.as_ref().expect("every event has its pair").key;
        assert_eq!(event.prev_kv.as_ref(), self.pairs.get(key), "the pair before {event:?}");
        event.prev_kv = None;
        event
    }

    fn check_reads(&self, reads: Option<Vec<Read>>) {
        for read in reads.into_iter().flatten() {
            let expected = self.pairs.get(&read.key);
            assert_eq!(read.pair.as_ref(), expected, "read of {:?} at revision {}", read.key, read.revision);
        }
    }

    async fn check_leases(&mut self, endpoint: &str, entries: Entries) {
        let mut client = LeaseClient::connect(endpoint.to_owned()).await.expect("the server is ready");
        let listed = client.lease_leases(LeaseLeasesRequest {}).await.expect("a list of leases").into_inner();
        let listed: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();

        let mut certain = std::mem::take(&mut self.leases);
        certain.extend(entries.granted);
        let mut uncertain = entries.maybe_granted;
        certain.retain(|lease, _| !entries.revoked.contains(lease));
        for lease in &entries.maybe_revoked {
            uncertain.extend(certain.remove_entry(lease));
        }
        let lost: Vec<_> = certain.keys().filter(|lease| !listed.contains(lease)).collect();
        assert!(lost.is_empty(), "acknowledged and lost leases: {lost:?}");

        let mut unknown_leases = 0;
        for lease in listed {
            let expected_ttl = certain.get(&lease).or(uncertain.get(&lease)).copied();
            unknown_leases += usize::from(expected_ttl.is_none());

            let request = LeaseTimeToLiveRequest { id: lease, keys: true };
            let info = client.lease_time_to_live(request).await.expect("a lease's time").into_inner();
            assert_eq!(
                info.granted_ttl,
                expected_ttl.unwrap_or(info.granted_ttl),
                "the TTL of lease {lease}"
            );
            assert!(
                (1..=info.granted_ttl).contains(&info.ttl),
                "lease {lease} has {} s of {}",
                info.ttl,
                info.granted_ttl
            );

            let mut keys = info.keys;
            keys.sort();
            assert_eq!(keys, self.keys_of_lease(lease), "the keys of lease {lease}");
            self.leases.insert(lease, info.granted_ttl);
        }

        assert!(
            unknown_leases <= entries.maybe_granted_without_id,
            "{unknown_leases} leases match no request"
        );
        let orphan =
            self.pairs.values().find(|pair| pair.lease != 0 && !self.leases.contains_key(&pair.lease));
        assert_eq!(orphan, None, "a key is attached to a missing lease");
    }

    fn keys_of_lease(&self, lease: i64) -> Vec<Bytes> {
        self.pairs.values().filter(|pair| pair.lease == lease).map(|pair| pair.key.clone()).collect()
    }
}

impl fmt::Display for AuditStats {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AuditStats { acknowledged, unanswered, matched, reads, leases, revision } = self;
        write!(
            out,
            "{acknowledged} writes acknowledged, {unanswered} unanswered, {matched} revisions of those or of revokes, \
             {reads} reads, {leases} leases, revision {revision}"
        )
    }
}

/// Returns all key-value pairs at a revision (0 for the latest), and the latest revision.
async fn read_all(endpoint: &str, revision: i64) -> (i64, Vec<KeyValue>) {
    let client = KvClient::connect(endpoint.to_owned()).await.expect("the server is ready");
    let zero = Bytes::from_static(b"\0");
    let request = RangeRequest { key: zero.clone(), range_end: zero, revision, ..Default::default() };
    let mut client = client.max_decoding_message_size(usize::MAX);
    let response = client.range(request).await.expect("a read of everything").into_inner();
    (response.header.expect("a header").revision, response.kvs)
}

/// Returns all changes after `from`, up to and including `to`.
async fn history(endpoint: &str, from: i64, to: i64) -> Vec<Change> {
    let mut history: Vec<Change> = Vec::new();
    let mut last = from;
    let mut stream = watcher::open(endpoint, b"\0", b"\0", from + 1).await;

    while last < to {
        let response = tokio::time::timeout(TIMEOUT, stream.message()).await;
        let response =
            response.unwrap_or_else(|_| panic!("timed out reading the history from {last} to {to}"));
        let response = response.expect("the server is running").expect("a watch does not end");
        history.extend(watcher::changes(response, last));
        last = history.last().map_or(last, |(revision, _)| *revision);
    }
    history
}
