//! Compares the leases that a restarted server lists with the recorded grants and revocations.

use std::collections::{BTreeMap, BTreeSet};

use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_harness::history::{FinalHistory, Operation, Request, Response};
use tenure_proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};

/// The granted TTL of each lease, in seconds.
pub type Leases = BTreeMap<i64, i64>;

/// The leases that must or may exist.
struct Expected {
    certain: Leases,
    /// Leases whose grant or revocation has an unknown outcome.
    uncertain: Leases,
    /// Number of grants of unknown outcome for which the server was to choose the ID.
    without_id: usize,
}

impl Expected {
    fn after(previous: Leases, operations: &[Operation]) -> Expected {
        let mut certain = previous;
        let mut uncertain = Leases::new();
        let mut without_id = 0;

        for operation in operations {
            match (&operation.request, operation.response()) {
                (_, Some(Response::Granted { lease, ttl_s })) => {
                    certain.insert(*lease, *ttl_s);
                }
                (Request::Grant { lease: 0, .. }, None) => without_id += 1,
                (Request::Grant { lease, ttl_s }, None) => {
                    uncertain.insert(*lease, *ttl_s);
                }
                (Request::Revoke { lease }, Some(_)) => {
                    certain.remove(lease);
                }
                (Request::Revoke { lease }, None) => uncertain.extend(certain.remove_entry(lease)),
                _ => {}
            }
        }
        Expected { certain, uncertain, without_id }
    }
}

/// Checks the server's leases with their TTLs and keys, and returns them. `previous` are those that
/// existed before `operations`.
pub async fn check(
    endpoint: &str,
    previous: Leases,
    operations: &[Operation],
    history: &FinalHistory,
) -> Leases {
    let mut client = LeaseClient::connect(endpoint.to_owned()).await.expect("the server is ready");
    let listed = client.lease_leases(LeaseLeasesRequest {}).await.expect("a list of leases").into_inner();
    let listed: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();

    let expected = Expected::after(previous, operations);
    let lost: Vec<_> = expected.certain.keys().filter(|lease| !listed.contains(lease)).collect();
    assert!(lost.is_empty(), "acknowledged and lost leases: {lost:?}");

    let revision = history.last_revision();
    let mut leases = Leases::new();
    let mut unknown_leases = 0;
    for lease in listed {
        let request = LeaseTimeToLiveRequest { id: lease, keys: true };
        let mut info = client.lease_time_to_live(request).await.expect("a lease's time").into_inner();
        let ttl_s = info.granted_ttl;

        match expected.certain.get(&lease).or(expected.uncertain.get(&lease)) {
            Some(expected_ttl_s) => assert_eq!(ttl_s, *expected_ttl_s, "the TTL of lease {lease}"),
            None => unknown_leases += 1,
        }
        assert!((1..=ttl_s).contains(&info.ttl), "lease {lease} has {} s of {ttl_s}", info.ttl);

        info.keys.sort();
        assert_eq!(info.keys, history.keys_of(lease, revision), "the keys of lease {lease}");
        leases.insert(lease, ttl_s);
    }
    assert!(unknown_leases <= expected.without_id, "{unknown_leases} leases match no request");

    let pairs = history.range(b"\0", b"\0", revision);
    let orphan = pairs.iter().find(|pair| pair.lease != 0 && !leases.contains_key(&pair.lease));
    assert_eq!(orphan, None, "a key is attached to a missing lease");
    leases
}
