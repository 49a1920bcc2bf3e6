//! The history of the server's own keys is compacted separately from that of clients' keys, and
//! alike on every member.

use bytes::Bytes;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command, CompactInternal, LevelRaise};
use tenure_state::{Applied, Machine, Position, RecordId, Records, Refusal, Response, Write};

const LOCK: &str = "/_tenure/lock/a";

/// A member that keeps its records in memory.
struct Member {
    machine: Machine,
    records: Memory,
    index: u64,
}

#[derive(Default)]
struct Memory(std::collections::BTreeMap<[u8; RecordId::ENCODED_LEN], Bytes>);

impl Records for Memory {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, tenure_state::Fatal> {
        Ok(self.0.get(&record_id.encode()).cloned())
    }
}

impl Member {
    fn new() -> Member {
        Member { machine: Machine::new(0), records: Memory::default(), index: 0 }
    }

    fn apply(&mut self, operation: Operation) -> Applied {
        self.apply_as(None, operation)
    }

    fn apply_as(&mut self, author: Option<Author>, operation: Operation) -> Applied {
        self.index += 1;
        let position = Position { term: 1, index: self.index };
        let command = Command { author, operation: Some(operation), ..Command::default() };
        let applied = self.machine.apply(position, &command, &self.records).unwrap();
        self.store(applied.writes.clone());
        applied
    }

    fn store(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::Record { at, bytes } => drop(self.records.0.insert(at.encode(), bytes)),
                Write::DropRecord { at } => drop(self.records.0.remove(&at.encode())),
                Write::Meta { .. } => {}
            }
        }
    }

    fn put(&mut self, key: &'static str, value: &'static str) -> i64 {
        self.apply(Operation::Put(put(key, value))).revision.0
    }

    fn delete(&mut self, key: &'static str) -> i64 {
        self.apply(Operation::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() }))
            .revision
            .0
    }

    fn values(
        &self,
        key: &'static str,
        range_end: &'static str,
        revision: i64,
    ) -> Result<Vec<Bytes>, Refusal> {
        let range =
            RangeRequest { key: key.into(), range_end: range_end.into(), revision, ..Default::default() };
        let response = self.machine.range(&range, &self.records).unwrap()?;
        assert_eq!(response.count as usize, response.kvs.len());
        Ok(response.kvs.into_iter().map(|kv| kv.value).collect())
    }
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

#[test]
fn internal_compaction_keeps_client_history() {
    let mut swept = Member::new();
    let mut unswept = Member::new();
    for member in [&mut swept, &mut unswept] {
        member.put("a", "1");
        member.put(LOCK, "held by one");
        member.delete(LOCK);
        member.put("a", "2");
        let floor = member.put(LOCK, "held by another");
        member.put("a", "3");
        let applied = member.apply(Operation::CompactInternal(CompactInternal { revision: floor }));
        assert_eq!(applied.result, Ok(Response::Compacted { physical: false }));
    }

    let (writes, rest) = swept.machine.sweep(None, usize::MAX);
    assert_eq!((writes.len(), rest), (2, None), "one put and one deletion of the lock");
    swept.store(writes);
    assert!(unswept.machine.index().internal_history_bytes() > 0);
    assert_eq!(swept.machine.index().internal_history_bytes(), 0);

    for member in [&swept, &unswept] {
        assert_eq!(member.values("a", "", 2).unwrap(), ["1"], "clients' history stays");
        assert_eq!(member.values("a", "", 5).unwrap(), ["2"]);
        assert_eq!(member.values(LOCK, "", 5), Err(Refusal::Compacted));
        assert_eq!(member.values("/_tenure/", "/_tenure0", 5), Err(Refusal::Compacted));
        assert_eq!(member.values(LOCK, "", 6).unwrap(), ["held by another"]);
        // A read of all keys is still possible at compacted revisions, but omits the server's own
        // keys there.
        assert_eq!(member.values("\0", "\0", 3).unwrap(), ["1"]);
        assert_eq!(member.values("\0", "\0", 6).unwrap(), ["held by another", "2"]);
    }
}

#[test]
fn internal_compaction_rejects_old_and_future_revisions() {
    let mut member = Member::new();
    member.put(LOCK, "1");
    let last = member.put(LOCK, "2");
    let mut compact =
        |revision| member.apply(Operation::CompactInternal(CompactInternal { revision })).result;

    assert_eq!(compact(last + 1), Err(Refusal::FutureRevision));
    assert!(compact(last).is_ok());
    assert_eq!(compact(last), Err(Refusal::Compacted));
    assert_eq!(compact(0), Err(Refusal::Compacted));
}

/// Applies only from the feature level at which all members support it.
#[test]
fn internal_writes_succeed_during_nospace_alarm() {
    let mut member = Member::new();
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    member.apply(Operation::Alarm(alarm));
    let handoff = || {
        let request = Some(Request::RequestPut(put(LOCK, "held by the next")));
        Operation::Txn(TxnRequest { success: vec![RequestOp { request }], ..Default::default() })
    };

    assert_eq!(member.apply(handoff()).result, Err(Refusal::NoSpace), "rejected below the feature level");

    let level = tenure_state::level::INTERNAL_HISTORY;
    member.apply(Operation::LevelRaise(LevelRaise { level, members: Vec::new() }));
    assert!(member.apply(handoff()).result.is_ok());

    let client_write = member.apply_as(Some(Author::default()), handoff());
    assert_eq!(client_write.result, Err(Refusal::NoSpace));
}
