//! Converts between the recorded types and etcd's messages.

use bytes::Bytes;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request as KvRequest;
use tenure_proto::etcdserverpb::response_op::Response as KvResponse;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
    WatchResponse,
};
use tenure_proto::mvccpb::{self, event::EventType};

use super::{Delivery, Event, Header, Moment, Request, Response};

impl Request {
    /// Returns the message of a put, deletion, read or transaction. Panics for other requests.
    pub fn kv_message(&self) -> KvRequest {
        match self.clone() {
            Request::Put { key, value, lease } => {
                KvRequest::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            Request::Delete { key, range_end } => {
                KvRequest::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
            }
            Request::Get { key, serializable } => {
                KvRequest::RequestRange(RangeRequest { key, serializable, ..RangeRequest::default() })
            }
            Request::Txn { key, mod_revision, then, otherwise } => KvRequest::RequestTxn(TxnRequest {
                compare: vec![is_unchanged(key, mod_revision)],
                success: branch(&then),
                failure: branch(&otherwise),
            }),
            request => panic!("{request:?} is not a request for keys"),
        }
    }
}

fn is_unchanged(key: Bytes, mod_revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
    }
}

fn branch(requests: &[Request]) -> Vec<RequestOp> {
    requests.iter().map(|request| RequestOp { request: Some(request.kv_message()) }).collect()
}

impl From<KvResponse> for Response {
    fn from(response: KvResponse) -> Response {
        match response {
            KvResponse::ResponsePut(_) => Response::Put,
            KvResponse::ResponseDeleteRange(deletion) => Response::Deleted { count: deletion.deleted },
            KvResponse::ResponseRange(range) => Response::Got(range.kvs.into_iter().next()),
            KvResponse::ResponseTxn(txn) => {
                let responses = txn.responses.into_iter().filter_map(|part| part.response);
                Response::Txn { succeeded: txn.succeeded, responses: responses.map(Response::from).collect() }
            }
        }
    }
}

impl From<Option<ResponseHeader>> for Header {
    /// Converts a header. A missing one has the revision 0, which the checks reject.
    fn from(header: Option<ResponseHeader>) -> Header {
        let header = header.unwrap_or_default();
        Header { revision: header.revision, term: header.raft_term }
    }
}

impl From<mvccpb::Event> for Event {
    /// Converts an event. One without a pair has the revision 0, which the checks reject.
    fn from(event: mvccpb::Event) -> Event {
        let is_deletion = event.r#type() == EventType::Delete;
        Event { is_deletion, kv: event.kv.unwrap_or_default(), prev_kv: event.prev_kv }
    }
}

impl Delivery {
    pub fn new(at: Moment, response: WatchResponse) -> Delivery {
        let events = response.events.into_iter().map(Event::from).collect();
        Delivery { at, header: response.header.into(), events }
    }
}
