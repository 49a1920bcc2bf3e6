//! Determines the identity of a member without data. The member asks the addresses in
//! `--initial-cluster` which cluster runs there. Then it founds a cluster with the others, joins
//! theirs, or fails with the reason.
//!
//! A member that lost its data must not return under its old id. It has made promises to the others
//! (votes, entries on its disk) that it no longer knows of. Silence proves nothing, so an identity
//! is not enough to take part in Raft: see [`Admission`].

mod admission;
mod storage;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::bootstrap::Bootstrap;
use tenure_data::data_dir::{Identity, Origin, token_matches};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::urls::Url;
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::{ClusterDescription, DescribeRequest, StoredMember};

use crate::config::ClusterState;
use crate::peers;
use crate::transport::net::Net;
pub use admission::{Admission, registration_request};
pub use storage::open_incarnations;

/// Maximum number of attempts of a joining member. The member that acknowledged `member add`
/// may have done so before all others knew of the addition.
const ATTEMPTS_MAX: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reason why the member may not start. The words before the colon are etcd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot fetch cluster info from peer urls: no cluster runs at {urls}; start its members, or bootstrap a new one with \
         --initial-cluster-state=new"
    )]
    NoResponse { urls: String },
    #[error(
        "cannot fetch cluster info from peer urls: --initial-cluster lists no other member; set it as `etcdctl member add` printed \
         it, or bootstrap a new cluster with --initial-cluster-state=new"
    )]
    NoPeers,
    #[error(
        "member {0} has already been bootstrapped: its data directory lacks the data that it had; restore the directory, or remove \
         the member and add it again under a new id (etcdctl member remove {0}; etcdctl member add), then start it with an empty \
         --data-dir and --initial-cluster-state=existing. If a majority lost its data, first start a member that has it with \
         --force-new-cluster"
    )]
    AlreadyBootstrapped(MemberId),
    #[error(
        "member {0} has already been bootstrapped: its Raft log files are missing; was another --wal-dir given before? Otherwise \
         replace the member (etcdctl member remove {0}; etcdctl member add), then start it with an empty --data-dir and \
         --initial-cluster-state=existing. If it is the only member, restore a backup"
    )]
    LogLost(MemberId),
    #[error("cannot read or store INCARNATIONS in {}: {reason}; check the disk and the permissions", dir.display())]
    Storage { dir: PathBuf, reason: String },
    #[error("{0}")]
    Founding(String),
    #[error(
        "member {0} was removed from the cluster, and its id cannot be reused; add it again (etcdctl member add) and start it with \
         an empty --data-dir and --initial-cluster-state=existing"
    )]
    Removed(MemberId),
    #[error(
        "cluster {found} runs at {urls}, and the flags describe another one, {expected}: to join it, add this member \
         (etcdctl member add) and set --initial-cluster-state=existing; to bootstrap a new one, remove these URLs from --initial-cluster"
    )]
    AnotherCluster { found: ClusterId, expected: ClusterId, urls: String },
    #[error(
        "the cluster at {urls} was bootstrapped with --initial-cluster-token {found:?}, not {expected:?}: use the cluster's token or omit the flag"
    )]
    AnotherToken { found: String, expected: String, urls: String },
    #[error(
        "error validating peerURLs {cluster}: member count is unequal: --initial-cluster names {expected}, the cluster has {found}; \
         set --initial-cluster as `etcdctl member add` printed it"
    )]
    CountUnequal { found: usize, expected: usize, cluster: String },
    #[error(
        "error validating peerURLs {cluster}: PeerURLs: no match found for existing member ({member}, {urls}); set \
         --initial-cluster as `etcdctl member add` printed it"
    )]
    NoMatch { member: MemberId, urls: String, cluster: String },
}

/// Decides the identity of a member without data. `timeout` bounds each call to a peer.
pub async fn resolve_identity(
    bootstrap: &Bootstrap,
    state: ClusterState,
    net: &Arc<dyn Net>,
    timeout: Duration,
) -> Result<Identity, Error> {
    let others = bootstrap.members.iter().filter(|(other, _)| **other != bootstrap.name);
    let others: Vec<Vec<String>> = others.map(|(_, urls)| url_strings(urls)).collect();

    if state == ClusterState::New {
        let identity = bootstrap.founder_identity();
        check_may_bootstrap(&identity, &describe_all(&others, net, timeout).await)?;
        return Ok(identity);
    }

    if others.is_empty() {
        return Err(Error::NoPeers);
    }

    let mut attempts = 1;
    loop {
        let responses = describe_all(&others, net, timeout).await;
        match assigned_identity(bootstrap, &responses) {
            // The peers may still be starting, or may not have applied this member's addition.
            Err(Error::NoResponse { .. } | Error::CountUnequal { .. } | Error::NoMatch { .. })
                if attempts < ATTEMPTS_MAX => {}
            result => return result,
        }

        attempts += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Asks each member in `others` to describe its cluster. Omits members that do not respond.
async fn describe_all(
    others: &[Vec<String>],
    net: &Arc<dyn Net>,
    timeout: Duration,
) -> Vec<ClusterDescription> {
    let calls = others.iter().map(|urls| describe(urls, DescribeRequest::default(), net, timeout));
    join_all(calls).await.into_iter().flatten().collect()
}

/// Requests one member's description of its cluster. Returns `None` on an error or a timeout.
async fn describe(
    urls: &[String],
    request: DescribeRequest,
    net: &Arc<dyn Net>,
    timeout: Duration,
) -> Option<ClusterDescription> {
    let mut client = JoiningClient::new(peers::connect_to_urls(net.clone(), urls, timeout));
    let response = tokio::time::timeout(timeout, client.describe(request)).await;
    Some(response.ok()?.ok()?.into_inner())
}

/// Checks that this member may bootstrap: no peer belongs to another cluster or has seen this
/// member start before.
fn check_may_bootstrap(identity: &Identity, responses: &[ClusterDescription]) -> Result<(), Error> {
    responses.iter().try_for_each(|response| check_cluster(identity.cluster, response))?;
    responses.iter().try_for_each(|response| check_first_start(identity, None, response))
}

/// Checks that a peer belongs to the expected cluster, or has no membership yet.
fn check_cluster(expected: ClusterId, response: &ClusterDescription) -> Result<(), Error> {
    if response.members.is_empty() || response.cluster == expected.0 {
        return Ok(());
    }
    Err(Error::AnotherCluster {
        found: ClusterId(response.cluster),
        expected,
        urls: joined_peer_urls(&response.members),
    })
}

/// Fails if a peer's response shows that this member was removed or has started before, that is,
/// has published a name or registered an incarnation other than `incarnation`.
fn check_first_start(
    identity: &Identity,
    incarnation: Option<u64>,
    response: &ClusterDescription,
) -> Result<(), Error> {
    let Identity { cluster, member, .. } = *identity;
    if response.cluster != cluster.0 {
        return Ok(());
    }
    if response.removed.contains(&member.0) {
        return Err(Error::Removed(member));
    }

    // A member publishes its name when it first starts.
    let has_name = response.members.iter().any(|other| other.id == member.0 && !other.name.is_empty());
    let had_other_log = response.incarnations.get(&member.0).is_some_and(|known| Some(*known) != incarnation);
    if has_name || had_other_log { Err(Error::AlreadyBootstrapped(member)) } else { Ok(()) }
}

/// Returns the identity that a running cluster has assigned to this member. Fails if the flags do
/// not match the cluster.
fn assigned_identity(bootstrap: &Bootstrap, responses: &[ClusterDescription]) -> Result<Identity, Error> {
    // The member that has applied the most entries has the newest list of members.
    let Some(cluster) = founded_clusters(responses).max_by_key(|response| response.applied) else {
        let others = bootstrap.members.iter().filter(|(other, _)| **other != bootstrap.name);
        return Err(Error::NoResponse {
            urls: comma_separated(others.flat_map(|(_, urls)| url_strings(urls))),
        });
    };

    let urls = joined_peer_urls(&cluster.members);
    if let Some(other) = founded_clusters(responses).find(|response| response.cluster != cluster.cluster) {
        let found = ClusterId(cluster.cluster);
        let expected = ClusterId(other.cluster);
        return Err(Error::AnotherCluster { found, expected, urls });
    }
    if !token_matches(&bootstrap.token, &cluster.token) {
        let found = cluster.token.clone();
        let expected = bootstrap.token.clone();
        return Err(Error::AnotherToken { found, expected, urls });
    }

    let member = find_local_id(bootstrap, cluster)?;
    let first_members = cluster.members.iter().map(|member| (member.id, member.peer_urls.clone())).collect();
    let identity = Identity {
        cluster: ClusterId(cluster.cluster),
        member,
        token: cluster.token.clone(),
        origin: Origin::Joined,
        first_members,
    };

    responses.iter().try_for_each(|response| check_first_start(&identity, None, response))?;
    Ok(identity)
}

/// Matches the members in `--initial-cluster` to the cluster's members by peer URL, and returns the
/// id of the local member. Fails unless the lists match one to one.
fn find_local_id(bootstrap: &Bootstrap, cluster: &ClusterDescription) -> Result<MemberId, Error> {
    let cluster_urls = joined_peer_urls(&cluster.members);
    let configured = listed_members(bootstrap, cluster);
    let found = cluster.members.len();
    let expected = configured.len();
    if found != expected {
        return Err(Error::CountUnequal { found, expected, cluster: cluster_urls });
    }

    let mut local_id = None;
    for member in &cluster.members {
        let matching = configured.iter().find(|(_, urls)| same_addresses(urls, &member.peer_urls));
        let Some((listed_name, _)) = matching else {
            let urls = member.peer_urls.join(",");
            return Err(Error::NoMatch { member: MemberId(member.id), urls, cluster: cluster_urls });
        };
        if *listed_name == bootstrap.name {
            local_id = Some(MemberId(member.id));
        }
    }

    // The lists have the same length and no duplicates, so every configured member was matched.
    Ok(local_id.expect("the member lists match one to one"))
}

/// Returns the peer URLs in `--initial-cluster` by member name. All unstarted members share the
/// empty name there, so their URLs are split into one entry per matching member of `cluster`.
fn listed_members(bootstrap: &Bootstrap, cluster: &ClusterDescription) -> BTreeMap<String, Vec<Url>> {
    let mut listed = bootstrap.members.clone();
    let Some(mut unnamed) = listed.remove("") else { return listed };

    for member in &cluster.members {
        let (matching, others): (Vec<Url>, Vec<Url>) =
            unnamed.into_iter().partition(|url| is_listed_in(url, &member.peer_urls));
        unnamed = others;
        if !matching.is_empty() {
            // A name with a line break cannot collide with one from the flags.
            listed.insert(format!("\n{:x}", member.id), matching);
        }
    }

    if !unnamed.is_empty() {
        listed.insert(String::new(), unnamed);
    }
    listed
}

fn is_listed_in(url: &Url, peer_urls: &[String]) -> bool {
    peer_urls.iter().filter_map(|other| Url::parse_peer(other).ok()).any(|other| other.same_address(url))
}

/// Returns the responses that describe a cluster that was already founded.
fn founded_clusters(responses: &[ClusterDescription]) -> impl Iterator<Item = &ClusterDescription> {
    responses.iter().filter(|response| !response.members.is_empty())
}

/// Returns true if both lists contain the same addresses, in any order.
fn same_addresses(configured: &[Url], peer_urls: &[String]) -> bool {
    let peer_urls: Vec<Url> = peer_urls.iter().filter_map(|url| Url::parse_peer(url).ok()).collect();
    let is_subset =
        |some: &[Url], all: &[Url]| some.iter().all(|url| all.iter().any(|other| other.same_address(url)));
    is_subset(configured, &peer_urls) && is_subset(&peer_urls, configured)
}

fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

fn joined_peer_urls(members: &[StoredMember]) -> String {
    comma_separated(members.iter().flat_map(|member| member.peer_urls.iter().cloned()))
}

fn comma_separated(urls: impl Iterator<Item = String>) -> String {
    urls.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(text: &str) -> Vec<Url> {
        text.split('+').map(|url| Url::parse_peer(url).expect("a peer URL")).collect()
    }

    fn bootstrap(name: &str, members: &[(&str, &str)], token: &str) -> Bootstrap {
        let members = members.iter().map(|(name, text)| ((*name).to_owned(), urls(text))).collect();
        Bootstrap { name: name.to_owned(), token: token.to_owned(), members }
    }

    fn member(id: u64, name: &str, url: &str) -> StoredMember {
        let peer_urls = url.split('+').map(str::to_owned).collect();
        StoredMember { id, name: name.to_owned(), peer_urls, ..StoredMember::default() }
    }

    fn description(cluster: u64, members: Vec<StoredMember>) -> ClusterDescription {
        ClusterDescription {
            cluster,
            token: "t".to_owned(),
            members,
            removed: vec![99],
            applied: 7,
            ..ClusterDescription::default()
        }
    }

    const A: &str = "http://localhost:1";
    const B: &str = "http://127.0.0.1:2+http://b:2";
    const C: &str = "http://c:3";

    fn flags(name: &str, token: &str) -> Bootstrap {
        bootstrap(name, &[("a", A), ("b", B), ("c", C)], token)
    }

    #[test]
    fn joining_member_gets_the_id_of_its_peer_urls() {
        let cluster = description(
            5,
            vec![
                member(1, "one", "http://127.0.0.1:1"),
                member(2, "", "http://b:2+http://127.0.0.1:2"),
                member(3, "c", C),
            ],
        );

        for token in ["t", "etcd-cluster"] {
            let identity = assigned_identity(&flags("b", token), std::slice::from_ref(&cluster))
                .expect("the member is listed");
            assert_eq!(
                (identity.cluster, identity.member, identity.origin),
                (ClusterId(5), MemberId(2), Origin::Joined)
            );
            assert_eq!(identity.token, "t");
            assert_eq!(identity.first_members.len(), 3);
        }

        let refused = assigned_identity(&flags("b", "another"), std::slice::from_ref(&cluster));
        assert!(matches!(refused, Err(Error::AnotherToken { .. })), "{refused:?}");
        let wiped = assigned_identity(&flags("c", "t"), std::slice::from_ref(&cluster));
        assert_eq!(wiped, Err(Error::AlreadyBootstrapped(MemberId(3))));
    }

    #[test]
    fn join_accepts_unnamed_members_that_have_not_started() {
        let cluster = description(
            5,
            vec![member(1, "a", A), member(2, "", B), member(3, "", C), member(4, "", "http://d:4")],
        );
        let unnamed = "http://127.0.0.1:2+http://b:2+http://c:3";
        let flags = |unnamed| bootstrap("d", &[("a", A), ("", unnamed), ("d", "http://d:4")], "t");

        let identity =
            assigned_identity(&flags(unnamed), std::slice::from_ref(&cluster)).expect("the member is listed");
        assert_eq!(identity.member, MemberId(4));

        let refused =
            assigned_identity(&flags("http://c:3+http://e:5"), &[cluster]).expect_err("b is missing");
        assert!(refused.to_string().contains("no match found for existing member (2, "), "{refused}");
    }

    #[test]
    fn mismatched_member_list_is_refused() {
        let two = description(5, vec![member(1, "a", A), member(2, "", B)]);
        let refused = assigned_identity(&flags("b", "t"), &[two]).expect_err("the flags list a third member");
        assert!(refused.to_string().contains("member count is unequal"), "{refused}");

        let elsewhere =
            description(5, vec![member(1, "a", A), member(2, "", B), member(3, "c", "http://c:4")]);
        let refused = assigned_identity(&flags("b", "t"), &[elsewhere]).expect_err("c has another peer URL");
        assert!(
            refused.to_string().contains("no match found for existing member (3, http://c:4)"),
            "{refused}"
        );

        let refused = assigned_identity(&flags("b", "t"), &[description(5, Vec::new())]);
        assert!(matches!(refused, Err(Error::NoResponse { .. })), "{refused:?}");

        let members = || vec![member(1, "a", A), member(2, "", B), member(3, "c", C)];
        let refused =
            assigned_identity(&flags("b", "t"), &[description(5, members()), description(6, members())]);
        assert!(matches!(refused, Err(Error::AnotherCluster { .. })), "{refused:?}");
    }

    #[test]
    fn join_uses_the_most_recent_membership() {
        let old = description(5, vec![member(1, "a", A), member(3, "c", C)]);
        let mut new = description(5, vec![member(1, "a", A), member(2, "", B), member(3, "c", C)]);
        new.applied = 8;
        assert!(assigned_identity(&flags("b", "t"), &[old, new]).is_ok());
    }

    #[test]
    fn bootstrap_refuses_known_removed_and_foreign_members() {
        let flags = bootstrap("a", &[("a", A), ("b", B)], "t");
        let identity = flags.founder_identity();
        let [local_id, other] = ["a", "b"].map(|name| flags.member_ids()[name].0);
        let cluster = identity.cluster.0;
        let running =
            |local_name| description(cluster, vec![member(local_id, local_name, A), member(other, "b", B)]);

        assert_eq!(check_may_bootstrap(&identity, &[]), Ok(()));
        assert_eq!(check_may_bootstrap(&identity, &[description(1, Vec::new())]), Ok(()));
        assert_eq!(check_may_bootstrap(&identity, &[running("")]), Ok(()));

        let wiped =
            check_may_bootstrap(&identity, &[running("a")]).expect_err("the member has started before");
        assert!(
            wiped
                .to_string()
                .starts_with(&format!("member {} has already been bootstrapped", identity.member))
        );

        let foreign = check_may_bootstrap(&identity, &[description(1, vec![member(other, "b", B)])]);
        assert!(matches!(foreign, Err(Error::AnotherCluster { .. })), "{foreign:?}");

        let mut after_removal = description(cluster, vec![member(other, "b", B)]);
        after_removal.removed = vec![local_id];
        assert_eq!(check_may_bootstrap(&identity, &[after_removal]), Err(Error::Removed(identity.member)));
    }
}
