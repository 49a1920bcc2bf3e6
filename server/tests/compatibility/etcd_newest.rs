//! Tests behaviour in which etcd 3.7 once differed from this server and on which etcd's own tests
//! rely. Each test also passes if `TENURE_SERVER` names an etcd 3.7.

use std::time::Duration;

use futures::TryStreamExt;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, Server};
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, HashKvResponse, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

async fn put(kv: &mut KvClient<Channel>, key: &str, value: &str) -> i64 {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    let request = PutRequest { key, value, ..Default::default() };
    kv.put(request).await.unwrap().into_inner().header.unwrap().revision
}

async fn delete(kv: &mut KvClient<Channel>, key: &str) -> i64 {
    let request = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    kv.delete_range(request).await.unwrap().into_inner().header.unwrap().revision
}

/// Reads a range as a stream, and joins its chunks like etcd's client.
async fn stream_range(kv: &mut KvClient<Channel>, request: RangeRequest) -> Result<RangeResponse, Status> {
    let stream = kv.range_stream(request).await?.into_inner();
    let chunks: Vec<_> = stream.try_collect().await?;

    let mut merged = RangeResponse::default();
    for chunk in chunks.into_iter().filter_map(|chunk| chunk.range_response) {
        merged.kvs.extend(chunk.kvs);
        merged.header = chunk.header.or(merged.header);
        merged.count += chunk.count;
        merged.more |= chunk.more;
    }
    Ok(merged)
}

/// Only ranges in the default order of keys can be streamed, including its explicit form. A sort
/// target without a sort order has no effect.
#[tokio::test]
async fn range_stream_supports_the_same_orders_as_etcd() {
    let server = Server::start();
    let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("a", "4"), ("d", "0")] {
        put(&mut kv, key, value).await;
    }

    let targets =
        [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
    for target in targets {
        for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            for limit in [0, 3] {
                let request = RangeRequest {
                    key: "a".into(),
                    range_end: "z".into(),
                    limit,
                    sort_order: order.into(),
                    sort_target: target.into(),
                    ..Default::default()
                };
                let actual = stream_range(&mut kv, request.clone()).await;

                let is_supported =
                    order == SortOrder::None || (order, target) == (SortOrder::Ascend, SortTarget::Key);
                if is_supported {
                    let actual = actual.unwrap();
                    let expected = kv.range(request).await.unwrap().into_inner();
                    assert_eq!(
                        (&actual.kvs, actual.more),
                        (&expected.kvs, expected.more),
                        "{order:?} {target:?} {limit}"
                    );
                    // With a limit and a sort target, etcd counts from the last key sent.
                    assert!(limit > 0 || actual.count == expected.count, "{order:?} {target:?}");
                } else {
                    assert_eq!(
                        actual.unwrap_err().code(),
                        Code::Unimplemented,
                        "{order:?} {target:?} {limit}"
                    );
                }
            }
        }
    }
}

async fn hash(server: &Server, revision: i64) -> HashKvResponse {
    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner()
}

/// A hash recorded before a compaction remains comparable with a member's hash after it.
#[tokio::test]
async fn hash_is_unchanged_by_physical_compaction() {
    let cluster = Cluster::start(3);
    let mut kv = KvClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let mut compactions = Vec::new();
    for round in 0..3 {
        for key in ["a", "b", "a", "c", "a"] {
            put(&mut kv, key, &format!("round {round}")).await;
        }

        // The compacted revision is a deletion in the first and the last round, and a put in the
        // second. In every round the deletion is followed by another change.
        let deleted = delete(&mut kv, "a").await;
        compactions.push(match round {
            1 => put(&mut kv, "d", "").await,
            _ => deleted,
        });
        put(&mut kv, "e", "later").await;
    }

    for revision in compactions {
        let before = hash(&cluster.members[0], revision).await;
        kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        for (number, member) in cluster.members.iter().enumerate() {
            // Other members may not have applied the compaction yet. Their hash is the same before
            // and after it.
            cluster.wait_until_caught_up(number).await;
            let after = hash(member, revision).await;
            assert_eq!(after.hash, before.hash, "member {number} at revision {revision}");
            assert_eq!(after.compact_revision, before.compact_revision);
            assert_eq!(after.hash_revision, revision);
        }
    }
}

/// The TTL counts down from the grant on. Clients that requested 90 s expect to see less than that.
#[tokio::test]
async fn lease_ttl_counts_down_from_the_grant() {
    let server = Server::start();
    let mut leases = LeaseClient::connect(server.endpoint()).await.unwrap();
    for id in 1..=50 {
        leases.lease_grant(LeaseGrantRequest { ttl: 90, id }).await.unwrap();
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let info = leases.lease_time_to_live(request).await.unwrap().into_inner();
        assert_eq!(info.granted_ttl, 90);
        assert!((80..90).contains(&info.ttl), "{} s are left of a new lease of 90 s", info.ttl);
    }

    // A lease must not end early either.
    let granted_at = std::time::Instant::now();
    leases.lease_grant(LeaseGrantRequest { ttl: 2, id: 100 }).await.unwrap();
    let request = LeaseTimeToLiveRequest { id: 100, keys: false };
    while leases.lease_time_to_live(request).await.unwrap().into_inner().ttl >= 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(granted_at.elapsed() >= Duration::from_secs(2), "it ended after {:?}", granted_at.elapsed());
}
