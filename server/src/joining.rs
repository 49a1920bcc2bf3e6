//! Determines the identity of a member without data. The member asks the addresses in
//! `--initial-cluster` which cluster runs there ([`Inquiry`]). Then it joins that cluster, or fails
//! with the reason. If all of them are empty, one draws a cluster id, which the others adopt. While
//! one of them has recovered data, it waits for that member to found the cluster.
//!
//! A running cluster that waits for an added member at this member's peer URLs is joined, whatever
//! else the flags say. A replaced member therefore needs no change of its flags.
//!
//! A member that lost its data must not return under its old id. It has made promises to the others
//! (votes, entries on its disk) that it no longer knows of. Silence proves nothing, so an identity
//! is not enough to take part in Raft: see [`Admission`].

mod admission;
mod inquiry;
mod storage;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_data::bootstrap::Bootstrap;
use tenure_data::data_dir::{Identity, Origin, token_matches};
use tenure_data::founding::{self, Candidate, Data, Decision, Search, Wait};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::urls::{Address, Url};
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::{ClusterDescription, DescribeRequest, StoredMember, Timeline, Vacancy};

use crate::config::ClusterState;
use crate::peers;
use crate::transport::net::Net;
pub use admission::{Admission, registration_request};
pub use inquiry::Inquiry;
pub use storage::open_incarnations;

/// Maximum number of attempts of a joining member. The member that acknowledged `member add`
/// may have done so before all others knew of the addition.
const ATTEMPTS_MAX: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reason why the member may not start. The words before the colon are etcd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot fetch cluster info from peer urls: no cluster is running at {urls}; start its members, or \
         bootstrap a new one with --initial-cluster-state=new"
    )]
    NoResponse { urls: String },
    #[error(
        "cannot fetch cluster info from peer urls: --initial-cluster lists no other member; use the value \
         that `etcdctl member add` printed, or bootstrap a new cluster with --initial-cluster-state=new"
    )]
    NoPeers,
    #[error(
        "member {0} has already been bootstrapped: its data directory has lost its data; check \
         --data-dir and its mount, or run `tenure member replace {0}` (or etcdctl member remove and member add), then \
         start it with an empty --data-dir and --initial-cluster-state=existing. If a majority lost its \
         data, recover the cluster (docs/operations/recovery.md). If you are restoring a backup, stop the members that \
         still have their old data, start the restored one, and start this one again"
    )]
    AlreadyBootstrapped(MemberId),
    #[error(
        "member {0} has already been bootstrapped: its Raft log files are missing (*.wal); check whether --wal-dir has changed. Otherwise \
         run `tenure member replace {0}` (or etcdctl member remove and member add), then start it with an empty --data-dir and \
         --initial-cluster-state=existing. If it is the only member, restore a backup"
    )]
    LogLost(MemberId),
    #[error(
        "the data directory is empty, but {} contains the Raft log of an earlier member; check --data-dir and its \
         mount, or move that log aside to start as a new member",
        .0.display()
    )]
    ForeignLog(PathBuf),
    #[error("cannot read or store INCARNATIONS in {}: {reason}; check the disk and the permissions", dir.display())]
    Storage { dir: PathBuf, reason: String },
    #[error("{0}")]
    Founding(String),
    #[error(
        "member {0} was removed from the cluster, and its id cannot be reused; add it again (tenure member add) unless it has \
         been replaced, then start it with an empty --data-dir and --initial-cluster-state=existing"
    )]
    Removed(MemberId),
    #[error(
        "cluster {found} runs at {urls}, but this member is a founder of cluster {expected}; to join the running one, \
         start this member with an empty --data-dir, after `tenure member add` unless that cluster lists it"
    )]
    AnotherCluster { found: ClusterId, expected: ClusterId, urls: String },
    #[error(
        "the cluster at {urls} was bootstrapped with --initial-cluster-token {found:?}, not {expected:?}: use the cluster's token or omit the flag"
    )]
    AnotherToken { found: String, expected: String, urls: String },
    #[error(
        "error validating peerURLs {cluster}: member count is unequal: --initial-cluster names {expected}, the cluster has {found}, \
         and none of them has the peer URLs {local}; first add this member (tenure member add)"
    )]
    CountUnequal { found: usize, expected: usize, local: String, cluster: String },
    #[error(
        "error validating peerURLs {cluster}: PeerURLs: no match found for existing member: none has the peer URLs {local}; \
         correct --initial-advertise-peer-urls, or first add this member (tenure member add)"
    )]
    NoMatch { local: String, cluster: String },
    #[error(
        "another member in --initial-cluster has recovered data, so this one must not found an empty cluster; \
         start it again to join that member"
    )]
    Recovering,
    #[error(
        "cannot start a recovered cluster: cluster {cluster} still has a quorum at {urls}, and both would grant \
         the same locks; to replace that cluster, stop its members and move their data directories aside; \
         {remedy}"
    )]
    ClusterRunning { cluster: ClusterId, urls: String, remedy: &'static str },
    #[error(
        "this data directory is from `tenure init` or `install --init`, but cluster {cluster} still has a quorum at \
         {urls}; to join it, empty this directory and start without either"
    )]
    AlreadyFounded { cluster: ClusterId, urls: String },
}

impl Error {
    /// Returns the refusal of a seed beside the running `cluster`.
    pub fn cluster_running(seed: &Candidate, cluster: ClusterId, addresses: &[Address]) -> Error {
        let remedy = match seed.data {
            _ if seed.is_initial() => {
                return Error::AlreadyFounded { cluster, urls: Address::join(addresses) };
            }
            Data::Forced { cluster: own, .. } if own == cluster => {
                "to return to it, remove --force-new-cluster; to repair only this member, run `tenure member \
                 replace` and start it with an empty --data-dir"
            }
            _ => {
                "to join it, start this member with an empty --data-dir and without --force-new-cluster, after \
                 `tenure member replace` if it has been part of that cluster, or `tenure member add` if that does \
                 not list it"
            }
        };
        Error::ClusterRunning { cluster, urls: Address::join(addresses), remedy }
    }
}

/// Settings for the case that this member founds a cluster.
#[derive(Clone, Copy)]
pub struct Founding {
    /// A random number, which becomes the cluster's id.
    pub random: u64,
    /// Time in which former peers can call a member whose list names only itself.
    pub sole_wait: Duration,
}

/// Decides the identity of a member without data by querying the other members. Also returns the
/// timeline of its cluster, if that has one. In the state `existing`, gives up after `ATTEMPTS_MAX`.
pub async fn resolve_identity(
    bootstrap: &Bootstrap,
    state: ClusterState,
    founding: Founding,
    inquiry: Inquiry<'_>,
) -> Result<(Identity, Option<Timeline>), Error> {
    let candidate = Candidate {
        address: bootstrap.address(),
        members: bootstrap.addresses(),
        configured: Vec::new(),
        former: Vec::new(),
        data: Data::Empty,
    };

    if state == ClusterState::New {
        let (decision, responses) = inquiry.decide_without_data(&candidate, founding.sole_wait).await;
        let descriptions = relevant_descriptions(&decision, responses);
        let identity = match decision {
            Decision::Found => bootstrap.founder_identity(ClusterId(founding.random.max(1))),
            _ => assigned_identity(bootstrap, &descriptions)?,
        };
        return Ok(adopt(identity, descriptions, &inquiry));
    }

    let is_patient = state == ClusterState::Wait;
    if candidate.members.len() == 1 && !is_patient {
        return Err(Error::NoPeers);
    }

    inquiry.offer(Vacancy::Joiner);
    let mut search = Search::new(candidate, false);
    let mut attempts = 0;
    let mut delay = Duration::ZERO;
    loop {
        let (decision, responses) = inquiry.round(&mut search, delay).await;
        let descriptions = relevant_descriptions(&decision, responses);
        match (&decision, assigned_identity(bootstrap, &descriptions)) {
            (Decision::Wait(wait), _) if is_patient || *wait != Wait::Cluster => {
                inquiry.readiness.set_waiting(wait);
                attempts = 0;
            }
            // The peers may still be starting, or may not have applied this member's addition.
            (
                _,
                Err(error @ (Error::NoResponse { .. } | Error::CountUnequal { .. } | Error::NoMatch { .. })),
            ) if is_patient || attempts + 1 < ATTEMPTS_MAX => {
                inquiry.readiness.set_waiting(error);
                attempts += 1;
            }
            (_, result) => return Ok(adopt(result?, descriptions, &inquiry)),
        }

        delay = RETRY_DELAY;
    }
}

/// Announces the member's decision, and adds the timeline of its cluster. Of several copies, takes one
/// that names the replaced clusters, because seeds may differ in that.
fn adopt(
    identity: Identity,
    descriptions: Vec<ClusterDescription>,
    inquiry: &Inquiry<'_>,
) -> (Identity, Option<Timeline>) {
    // Announce the identity, so that no other member counts this one as free. Only a founder lists the
    // members, because another member's list may be outdated.
    inquiry.port.announce(ClusterDescription {
        cluster: identity.cluster.0,
        member: identity.member.0,
        token: identity.token.clone(),
        members: if identity.origin == Origin::Founded { identity.first_member_list() } else { Vec::new() },
        ..ClusterDescription::default()
    });

    let timelines = descriptions.into_iter().filter_map(|description| description.timeline);
    let copies = timelines.filter(|timeline| timeline.cluster == identity.cluster.0);
    let timeline = copies.max_by_key(|timeline| timeline.replaced.len());
    (identity, timeline)
}

/// Returns the descriptions that a decision rests on. If it names a cluster, members left over from
/// other clusters are omitted.
fn relevant_descriptions(decision: &Decision, responses: Vec<founding::Response>) -> Vec<ClusterDescription> {
    let mut descriptions: Vec<_> = responses.into_iter().map(|response| response.description).collect();
    if let Decision::Join(cluster) | Decision::Refuse(cluster, _) = decision {
        descriptions.retain(|description| description.cluster == cluster.0);
    }
    descriptions
}

/// Requests one member's description of its cluster. The error is the cause of the failure.
async fn describe(
    urls: &[String],
    request: DescribeRequest,
    net: &Arc<dyn Net>,
    timeout: Duration,
) -> Result<ClusterDescription, String> {
    let mut client = JoiningClient::new(peers::connect_to_urls(net.clone(), urls, timeout));
    // The dialer gives up first, because its error names the step that failed.
    match tokio::time::timeout(timeout + timeout / 10, client.describe(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("timed out".to_owned()),
    }
}

/// Checks that a peer belongs to the expected cluster, or has no membership yet.
fn check_cluster(expected: ClusterId, response: &ClusterDescription) -> Result<(), Error> {
    if response.seed.is_some() {
        return Err(Error::Recovering);
    }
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
/// has published a name or registered an incarnation other than `incarnation`. Ignores a response
/// from another cluster.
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

    if founding::has_seen(response, member.0, incarnation) {
        Err(Error::AlreadyBootstrapped(member))
    } else {
        Ok(())
    }
}

/// Returns the identity that a running cluster has assigned to this member. Fails if the cluster
/// does not wait for it.
fn assigned_identity(bootstrap: &Bootstrap, responses: &[ClusterDescription]) -> Result<Identity, Error> {
    let Some(cluster) = newest_cluster(responses) else {
        let others = bootstrap.members.iter().filter(|(other, _)| **other != bootstrap.name);
        return Err(Error::NoResponse {
            urls: comma_separated(others.flat_map(|(_, urls)| url_strings(urls))),
        });
    };

    let urls = joined_peer_urls(&cluster.members);
    if !token_matches(&bootstrap.token, &cluster.token) {
        let found = cluster.token.clone();
        let expected = bootstrap.token.clone();
        return Err(Error::AnotherToken { found, expected, urls });
    }

    let member = find_local_id(bootstrap, cluster)?;
    let first_members = cluster.members.iter().map(|member| (member.id, member.peer_urls.clone())).collect();
    // Until a member has started, each founder writes the first entry, so that any majority can elect.
    let has_name = cluster.members.iter().any(|member| !member.name.is_empty());
    let has_started = has_name || cluster.applied > 0 || cluster.timeline.is_some();
    let identity = Identity {
        cluster: ClusterId(cluster.cluster),
        member,
        token: cluster.token.clone(),
        origin: if has_started { Origin::Joined } else { Origin::Founded },
        first_members,
    };

    // This member has no incarnation yet, so any that a peer knows is from an earlier start.
    let incarnation = None;
    for response in responses {
        check_first_start(&identity, incarnation, response)?;
    }
    Ok(identity)
}

/// Returns the id of the cluster's member that has this member's peer URLs. The other entries of
/// `--initial-cluster` only serve to find the cluster, and may be out of date.
fn find_local_id(bootstrap: &Bootstrap, cluster: &ClusterDescription) -> Result<MemberId, Error> {
    let local_urls = local_urls(bootstrap);
    if let Some(member) =
        cluster.members.iter().find(|member| Address::parse(&member.peer_urls) == bootstrap.address())
    {
        return Ok(MemberId(member.id));
    }

    let found = cluster.members.len();
    let expected = bootstrap.members.len();
    let local = url_strings(local_urls).join(",");
    let cluster_urls = joined_peer_urls(&cluster.members);
    // Both errors mean that no member matches. A different count is the more specific one.
    if found == expected {
        Err(Error::NoMatch { local, cluster: cluster_urls })
    } else {
        Err(Error::CountUnequal { found, expected, local, cluster: cluster_urls })
    }
}

/// Returns this member's peer URLs.
fn local_urls(bootstrap: &Bootstrap) -> &[Url] {
    &bootstrap.members[&bootstrap.name]
}

/// Returns the response with the newest list of members, from the member that has applied the most
/// entries.
fn newest_cluster(responses: &[ClusterDescription]) -> Option<&ClusterDescription> {
    responses.iter().filter(|response| !response.members.is_empty()).max_by_key(|response| response.applied)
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
    use std::assert_matches;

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
        assert_matches!(refused, Err(Error::AnotherToken { .. }));
        let wiped = assigned_identity(&flags("c", "t"), std::slice::from_ref(&cluster));
        assert_eq!(wiped, Err(Error::AlreadyBootstrapped(MemberId(3))));
    }

    #[test]
    fn join_takes_the_other_members_from_the_cluster() {
        let members = vec![
            member(1, "a", A),
            member(2, "", B),
            member(4, "", "http://d:4"),
            member(6, "e", "http://e:5"),
        ];

        let identity = assigned_identity(&flags("b", "t"), &[description(5, members)]).expect("b is listed");

        assert_eq!(identity.member, MemberId(2));
        assert!(identity.first_members.keys().eq(&[1, 2, 4, 6]));
    }

    #[test]
    fn member_is_a_founder_only_until_one_has_started() {
        let origin = |applied, name| {
            let members = vec![member(1, name, A), member(2, "", B)];
            let cluster = ClusterDescription { applied, ..description(5, members) };
            assigned_identity(&flags("b", "t"), &[cluster]).expect("b is listed").origin
        };

        assert_eq!(
            [origin(0, ""), origin(0, "a"), origin(2, "")],
            [Origin::Founded, Origin::Joined, Origin::Joined]
        );
    }

    #[test]
    fn member_that_lost_its_log_before_it_published_its_name_is_refused() {
        let mut cluster = description(5, vec![member(1, "a", A), member(2, "", B)]);
        cluster.incarnations.insert(2, 77);
        assert_eq!(
            assigned_identity(&flags("b", "t"), &[cluster]),
            Err(Error::AlreadyBootstrapped(MemberId(2)))
        );
    }

    #[test]
    fn member_that_the_cluster_does_not_expect_is_refused() {
        let two = description(5, vec![member(1, "a", A), member(3, "c", C)]);
        let refused = assigned_identity(&flags("b", "t"), &[two]).expect_err("b was not added");
        assert!(refused.to_string().contains("member count is unequal"), "{refused}");

        let elsewhere =
            description(5, vec![member(1, "a", A), member(2, "b", B), member(3, "", "http://c:4")]);
        let refused = assigned_identity(&flags("c", "t"), &[elsewhere]).expect_err("c has another peer URL");
        assert!(refused.to_string().contains("none has the peer URLs http://c:3"), "{refused}");

        let refused = assigned_identity(&flags("b", "t"), &[description(5, Vec::new())]);
        assert_matches!(refused, Err(Error::NoResponse { .. }));
    }

    #[test]
    fn join_uses_the_most_recent_membership() {
        let old = description(5, vec![member(1, "a", A), member(3, "c", C)]);
        let mut new = description(5, vec![member(1, "a", A), member(2, "", B), member(3, "c", C)]);
        new.applied = 8;
        assert!(assigned_identity(&flags("b", "t"), &[old, new]).is_ok());
    }
}
