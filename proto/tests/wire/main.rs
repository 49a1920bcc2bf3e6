//! Checks that our API is the one that etcd's clients use. Our descriptors are compared, fact by
//! fact, with those of packages built by others: the tables in `tests/peer/`, which the script
//! beside them generates. With a wrong name, number, type, label, stream flag or path, some client
//! would misread our messages without an error. Therefore every difference must be listed here with
//! its reason.
#![allow(clippy::unwrap_used)]

mod facts;

use std::collections::BTreeSet;

use facts::Facts;
use prost_reflect::prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use tenure_proto::DESCRIPTORS;
use tenure_proto::etcdserverpb::{Member, MemberAddRequest};

/// The newest API. Ours must be equal to it.
const NEWEST: [&str; 2] = [
    include_str!("../peer/etcd-3.8.0-alpha.0.txt"),
    include_str!("../peer/grpcio-health-checking-1.85.1.txt"),
];

/// Clients of older releases, by name. Our API may contain more than they know, but must not differ
/// otherwise.
const OLDER: [(&str, &str); 2] = [
    ("etcd3 0.12", include_str!("../peer/etcd3-0.12.0.txt")),
    ("aetcd 1.0", include_str!("../peer/aetcd-1.0.0.txt")),
];

/// Facts in which an older client differs from us: the client, the fact, and why the difference is
/// harmless.
const ALLOWED_DIFFERENCES: [(&str, &str, &str); 2] = [
    (
        "etcd3 0.12",
        "field etcdserverpb.AuthRoleRevokePermissionRequest.key 2 optional string",
        "etcd made it bytes in 3.4; text and bytes are encoded alike, and every text is legal bytes",
    ),
    (
        "etcd3 0.12",
        "field etcdserverpb.AuthRoleRevokePermissionRequest.range_end 3 optional string",
        "as for key",
    ),
];

/// RPCs without an HTTP path. The streamed range has none in etcd either, and health checks belong
/// to gRPC.
const WITHOUT_PATH: [&str; 4] = [
    "etcdserverpb.KV.RangeStream",
    "grpc.health.v1.Health.Check",
    "grpc.health.v1.Health.List",
    "grpc.health.v1.Health.Watch",
];

/// All paths that clients may call, without the leading `/v3/`. All use POST with the whole message
/// as the body.
const PATHS: &str = "
    kv/range kv/put kv/deleterange kv/txn kv/compaction watch
    lease/grant lease/revoke lease/keepalive lease/timetolive lease/leases
    kv/lease/revoke kv/lease/timetolive kv/lease/leases
    cluster/member/add cluster/member/remove cluster/member/update cluster/member/list cluster/member/promote
    maintenance/alarm maintenance/status maintenance/defragment maintenance/hash maintenance/hashkv
    maintenance/snapshot maintenance/transfer-leadership maintenance/downgrade
    auth/enable auth/disable auth/status auth/authenticate
    auth/user/add auth/user/get auth/user/list auth/user/delete auth/user/changepw auth/user/grant auth/user/revoke
    auth/role/add auth/role/get auth/role/list auth/role/delete auth/role/grant auth/role/revoke
    lock/lock lock/unlock
    election/campaign election/proclaim election/leader election/observe election/resign
";

fn pool() -> DescriptorPool {
    DescriptorPool::decode(DESCRIPTORS).unwrap()
}

fn newest() -> Facts {
    NEWEST.iter().flat_map(|table| facts::parse_table(table)).collect()
}

#[test]
fn descriptors_match_newest_etcd_api() {
    let ours = facts::from_descriptors(&pool());
    let newest = newest();

    assert_eq!(
        facts::missing(&ours, &newest),
        Vec::<&str>::new(),
        "the newest etcd has these, and we do not"
    );
    assert_eq!(facts::missing(&newest, &ours), Vec::<&str>::new(), "we have these, and no etcd does");
}

#[test]
fn descriptors_cover_older_clients() {
    let ours = facts::from_descriptors(&pool());
    for (client, table) in OLDER {
        let theirs = facts::parse_table(table);
        let allowed: Vec<&str> = ALLOWED_DIFFERENCES
            .iter()
            .filter(|(name, ..)| *name == client)
            .map(|(_, fact, _)| *fact)
            .collect();
        assert_eq!(facts::missing(&ours, &theirs), allowed, "{client} has these, and we do not");
    }
}

/// Puts one mistake of each kind into a peer's table. It must be found in both directions: the
/// peer's fact is missing from ours, and ours is unknown to the peer.
#[test]
fn descriptor_comparison_detects_each_kind_of_mismatch() {
    let mutations = [
        ("message mvccpb.Event", "message mvccpb.Evnt"),
        ("field mvccpb.KeyValue.version 4 optional int64", "field mvccpb.KeyValue.revision 4 optional int64"),
        ("field mvccpb.KeyValue.lease 6 optional int64", "field mvccpb.KeyValue.lease 7 optional int64"),
        ("field mvccpb.KeyValue.value 5 optional bytes", "field mvccpb.KeyValue.value 5 optional string"),
        ("field authpb.User.roles 3 repeated string", "field authpb.User.roles 3 optional string"),
        (
            "field etcdserverpb.Compare.lease 8 optional int64 oneof=target_union",
            "field etcdserverpb.Compare.lease 8 optional int64",
        ),
        (
            "value etcdserverpb.RangeRequest.SortTarget.VERSION 1",
            "value etcdserverpb.RangeRequest.SortTarget.VERSION 3",
        ),
        (
            "rpc etcdserverpb.Watch.Watch stream etcdserverpb.WatchRequest -> stream etcdserverpb.WatchResponse",
            "rpc etcdserverpb.Watch.Watch etcdserverpb.WatchRequest -> stream etcdserverpb.WatchResponse",
        ),
        (
            "http etcdserverpb.Maintenance.MoveLeader post /v3/maintenance/transfer-leadership body=*",
            "http etcdserverpb.Maintenance.MoveLeader post /v3/maintenance/move-leader body=*",
        ),
    ];

    let ours = facts::from_descriptors(&pool());
    for (right, wrong) in mutations {
        let mut mutated = newest();
        assert!(mutated.remove(right), "the table must contain {right:?} for the mutation to apply");
        assert_eq!(facts::missing(&mutated, &ours), [right]);
        mutated.insert(wrong.to_owned());
        assert_eq!(facts::missing(&ours, &mutated), [wrong]);
    }
}

#[test]
fn every_http_path_maps_to_one_rpc() {
    let rules = facts::http_rules(&pool());
    let served: Vec<&str> = rules.iter().map(|rule| rule.path.as_str()).collect();
    let expected: BTreeSet<String> = PATHS.split_whitespace().map(|path| format!("/v3/{path}")).collect();

    assert_eq!(served.len(), expected.len(), "a path is served twice, or one is not in the list: {served:?}");
    assert_eq!(served.into_iter().map(str::to_owned).collect::<BTreeSet<_>>(), expected);
    for rule in rules {
        assert_eq!((rule.verb.as_str(), rule.body.as_str()), ("post", "*"), "{}", rule.path);
    }
}

#[test]
fn only_listed_rpcs_lack_http_paths() {
    let pool = pool();
    let with_path: BTreeSet<String> = facts::http_rules(&pool).into_iter().map(|rule| rule.rpc).collect();
    let without: Vec<String> =
        facts::rpcs(&pool).into_iter().filter(|rpc| !with_path.contains(rpc)).collect();
    assert_eq!(without, WITHOUT_PATH);
}

/// Fields such as `peerURLs` have other names in Rust. This must not change their encoding.
#[test]
fn renamed_fields_keep_wire_encoding() {
    let pool = pool();
    let urls = |url: &str| Value::List(vec![Value::String(url.to_owned())]);

    let mut member = DynamicMessage::new(pool.get_message_by_name("etcdserverpb.Member").unwrap());
    member.set_field_by_name("peerURLs", urls("http://peer"));
    member.set_field_by_name("clientURLs", urls("http://client"));
    let decoded = Member::decode(member.encode_to_vec().as_slice()).unwrap();
    assert_eq!(
        (decoded.peer_urls, decoded.client_urls),
        (vec!["http://peer".into()], vec!["http://client".into()])
    );

    let encoded =
        MemberAddRequest { peer_urls: vec!["http://peer".into()], ..Default::default() }.encode_to_vec();
    let request = pool.get_message_by_name("etcdserverpb.MemberAddRequest").unwrap();
    let decoded = DynamicMessage::decode(request, encoded.as_slice()).unwrap();
    assert_eq!(decoded.get_field_by_name("peerURLs").unwrap().into_owned(), urls("http://peer"));
}
