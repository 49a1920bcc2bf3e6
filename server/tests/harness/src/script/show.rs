//! Formats protobuf messages as text. Shows only what two servers with the same state must agree
//! on: the revision of a header, but not its server.

use std::fmt::Write as _;

use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{
    AlarmResponse, AlarmType, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse, PutResponse,
    RangeResponse, ResponseHeader, ResponseOp, TxnResponse, WatchResponse,
};
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{Event, KeyValue};

use super::peer::PeerResult;

pub fn put(result: &PeerResult<PutResponse>) -> String {
    format_result("put", result, |response| put_body(response, revision(&response.header)))
}

pub fn get(result: &PeerResult<RangeResponse>) -> String {
    format_result("get", result, |response| get_body(response, revision(&response.header)))
}

pub fn del(result: &PeerResult<DeleteRangeResponse>) -> String {
    format_result("del", result, |response| del_body(response, revision(&response.header)))
}

pub fn txn(result: &PeerResult<TxnResponse>) -> String {
    format_result("txn", result, |response| txn_body(response, revision(&response.header)))
}

pub fn compact(result: &PeerResult<CompactionResponse>) -> String {
    format_result("compact", result, |response| revision(&response.header))
}

pub fn alarm(result: &PeerResult<AlarmResponse>) -> String {
    format_result("alarm", result, |response| {
        let mut alarms: Vec<_> = response.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
        alarms.sort_unstable();

        let name = |kind: i32| {
            AlarmType::try_from(kind)
                .map_or(kind.to_string(), |alarm_type| alarm_type.as_str_name().to_string())
        };
        let alarms = alarms.into_iter().map(|(member, kind)| format!(" {member}:{}", name(kind)));
        revision(&response.header) + &alarms.collect::<String>()
    })
}

/// Formats the response to a grant. A `server_assigned` id is not shown, because each server
/// chooses its own.
pub fn grant(result: &PeerResult<LeaseGrantResponse>, server_assigned: bool) -> String {
    format_result("grant", result, |response| {
        let id = match (server_assigned, response.id > 0) {
            (false, _) => response.id.to_string(),
            (true, true) => "chosen".to_string(),
            (true, false) => "chosen and not above 0".to_string(),
        };
        format!("{} id={id} ttl={}", revision(&response.header), response.ttl)
    })
}

pub fn revoke(result: &PeerResult<LeaseRevokeResponse>) -> String {
    format_result("revoke", result, |response| revision(&response.header))
}

pub fn keep_alive(result: &PeerResult<LeaseKeepAliveResponse>) -> String {
    format_result("keepalive", result, |response| {
        format!("{} id={} ttl={}", revision(&response.header), response.id, response.ttl)
    })
}

/// Formats a lease without its remaining time, which depends on the clock.
pub fn time_to_live(result: &PeerResult<LeaseTimeToLiveResponse>) -> String {
    format_result("ttl", result, |response| revision(&response.header) + &lease_body(response))
}

pub fn remaining(result: &PeerResult<LeaseTimeToLiveResponse>) -> String {
    format_result("remaining", result, |response| format!("{} of {}", response.ttl, response.granted_ttl))
}

pub fn leases(result: &PeerResult<LeaseLeasesResponse>) -> String {
    format_result("leases", result, |response| {
        let ids = response.leases.iter().map(|lease| format!(" {}", lease.id));
        revision(&response.header) + &ids.collect::<String>()
    })
}

pub fn state(result: &PeerResult<RangeResponse>) -> String {
    format_result("state", result, |response| revision(&response.header) + &lines("", &response.kvs))
}

pub fn lease(result: &PeerResult<LeaseTimeToLiveResponse>) -> String {
    format_result("  lease", result, |response| lease_body(response).trim_start().to_string())
}

/// Formats the responses of a watch stream, and reports if their number differs from `expected`.
pub fn watch(responses: &[WatchResponse], expected: usize) -> String {
    let mut output: String = responses.iter().map(watch_response).collect();
    if responses.len() != expected {
        let _ = writeln!(output, "{} responses instead of {expected}", responses.len());
    }
    output
}

fn watch_response(response: &WatchResponse) -> String {
    let mut output = format!("watch {} {}", response.watch_id, revision(&response.header));
    for (is_set, label) in
        [(response.created, " created"), (response.canceled, " canceled"), (response.fragment, " fragment")]
    {
        if is_set {
            output.push_str(label);
        }
    }

    if response.compact_revision != 0 {
        let _ = write!(output, " compacted={}", response.compact_revision);
    }
    if !response.cancel_reason.is_empty() {
        let _ = write!(output, " reason={:?}", response.cancel_reason);
    }
    output.push('\n');

    for watch_event in &response.events {
        output.push_str(&event(watch_event));
    }
    output
}

fn event(event: &Event) -> String {
    let kv = event.kv.clone().unwrap_or_default();
    let output = match EventType::try_from(event.r#type) {
        Ok(EventType::Put) => format!("  put {}", key_value(&kv)),
        Ok(EventType::Delete) => format!("  del {}", key_value(&kv)),
        Err(_) => format!("  event {} {}", event.r#type, key_value(&kv)),
    };

    match &event.prev_kv {
        Some(previous) => format!("{output} was {}\n", key_value(previous)),
        None => output + "\n",
    }
}

fn put_body(response: &PutResponse, header: String) -> String {
    match &response.prev_kv {
        Some(previous) => format!("{header} was {}", key_value(previous)),
        None => header,
    }
}

fn get_body(response: &RangeResponse, header: String) -> String {
    let more = if response.more { " more" } else { "" };
    format!("{header} count={}{more}{}", response.count, lines("", &response.kvs))
}

fn del_body(response: &DeleteRangeResponse, header: String) -> String {
    format!("{header} deleted={}{}", response.deleted, lines("was ", &response.prev_kvs))
}

fn txn_body(response: &TxnResponse, header: String) -> String {
    let mut body = format!("{header} {}", if response.succeeded { "then" } else { "else" });
    let operations: Vec<String> = response.responses.iter().map(operation).collect();

    // Equal successive responses are shown once, with their number.
    for run in operations.chunk_by(|a, b| a == b) {
        let indented = run[0].replace('\n', "\n  ");
        let _ = write!(body, "\n  {indented}");
        if run.len() > 1 {
            let _ = write!(body, " x{}", run.len());
        }
    }
    body
}

fn operation(operation: &ResponseOp) -> String {
    match &operation.response {
        Some(Response::ResponsePut(response)) => {
            format!("put {}", put_body(response, nested_header(&response.header)))
        }
        Some(Response::ResponseRange(response)) => {
            format!("get {}", get_body(response, nested_header(&response.header)))
        }
        Some(Response::ResponseDeleteRange(response)) => {
            format!("del {}", del_body(response, nested_header(&response.header)))
        }
        Some(Response::ResponseTxn(response)) => {
            format!("txn {}", txn_body(response, nested_header(&response.header)))
        }
        None => "nothing".to_string(),
    }
}

fn lease_body(response: &LeaseTimeToLiveResponse) -> String {
    if response.ttl < 0 {
        return format!(" id={} unknown={} granted={}", response.id, response.ttl, response.granted_ttl);
    }

    // etcd returns the keys in no particular order.
    let mut keys: Vec<String> = response.keys.iter().map(|key| bytes(key)).collect();
    keys.sort_unstable();
    format!(" id={} granted={} keys={}", response.id, response.granted_ttl, keys.join(","))
}

fn format_result<T>(name: &str, result: &PeerResult<T>, body: impl FnOnce(&T) -> String) -> String {
    match result {
        Ok(response) => format!("{name} {}\n", body(response)),
        Err(refusal) => format!("{name} refused: {refusal}\n"),
    }
}

fn revision(header: &Option<ResponseHeader>) -> String {
    header.as_ref().map_or("no header".to_string(), |header| format!("rev={}", header.revision))
}

/// Formats the header of an operation's response. It may contain only the revision, or nothing.
fn nested_header(header: &Option<ResponseHeader>) -> String {
    match header {
        None => "no header".to_string(),
        Some(header) if *header == ResponseHeader::default() => "empty header".to_string(),
        Some(header) if *header == (ResponseHeader { revision: header.revision, ..Default::default() }) => {
            format!("rev={}", header.revision)
        }
        Some(header) => format!("rev={} and more", header.revision),
    }
}

fn lines(label: &str, kvs: &[KeyValue]) -> String {
    kvs.iter().map(|kv| format!("\n  {label}{}", key_value(kv))).collect()
}

/// Formats a key and its value. Omits numbers that are 0.
fn key_value(kv: &KeyValue) -> String {
    let mut output = bytes(&kv.key);
    if kv.version != 0 {
        let _ = write!(output, "={}", bytes(&kv.value));
    }

    for (name, number) in [
        ("create", kv.create_revision),
        ("mod", kv.mod_revision),
        ("version", kv.version),
        ("lease", kv.lease),
    ] {
        if number != 0 {
            let _ = write!(output, " {name}={number}");
        }
    }
    output
}

fn bytes(bytes: &[u8]) -> String {
    const SHOWN_MAX: usize = 100;
    if bytes.len() > SHOWN_MAX {
        return format!("<{} bytes>", bytes.len());
    }

    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-./@".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        return bytes.iter().map(|byte| char::from(*byte)).collect();
    }
    format!("\"{}\"", bytes.escape_ascii())
}
