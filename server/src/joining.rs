//! Determines the identity of a member without data. The member asks the addresses in
//! `--initial-cluster` which cluster runs there ([`Survey`]). Then it founds a cluster with the
//! others, joins theirs, or fails with the reason. While one of them has recovered data, it waits
//! for that member to found the cluster.
//!
//! A running cluster that waits for an added member at this member's peer URLs is joined, whatever
//! else the flags say. A replaced member therefore needs no change of its flags.
//!
//! A member that lost its data must not return under its old id. It has made promises to the others
//! (votes, entries on its disk) that it no longer knows of. Silence proves nothing, so an identity
//! is not enough to take part in Raft: see [`Admission`].

mod admission;
mod storage;
mod survey;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_data::bootstrap::Bootstrap;
use tenure_data::data_dir::{Identity, Origin, token_matches};
use tenure_data::founding::{self, Candidate, Data, Decision, Search, Wait};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::urls::{Address, Url};
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::{ClusterDescription, DescribeRequest, StoredMember, Timeline};

use crate::config::ClusterState;
use crate::peers;
use crate::transport::net::Net;
pub use admission::{Admission, registration_request};
pub use storage::open_incarnations;
pub use survey::Survey;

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
         data, recover the cluster (docs/recovery.md). If you are restoring a backup, stop the members that \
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
        "cannot join as the new member {member}: {} contains the Raft log of an earlier member; empty that directory",
        dir.display()
    )]
    ForeignLog { member: MemberId, dir: PathBuf },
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
        "cluster {found} runs at {urls}, but the flags describe cluster {expected}; to join the running one, first add this member \
         (tenure member add), or only start it again if that cluster has just been recovered; to bootstrap a \
         new one, remove these URLs from --initial-cluster"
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

/// Decides the identity of a member without data by querying the other members. Also returns the
/// timeline of its cluster, if that has one. In the state `existing`, gives up after `ATTEMPTS_MAX`.
pub async fn resolve_identity(
    bootstrap: &Bootstrap,
    state: ClusterState,
    survey: Survey<'_>,
) -> Result<(Identity, Option<Timeline>), Error> {
    let candidate = Candidate {
        address: bootstrap.address(),
        members: bootstrap.addresses(),
        configured: Vec::new(),
        former: Vec::new(),
        data: Data::Empty,
    };

    if state == ClusterState::New {
        let (decision, responses) = survey.decide(&candidate, Duration::ZERO).await;
        let descriptions = relevant_descriptions(&decision, responses);
        let identity = founder_or_assigned_identity(bootstrap, &descriptions)?;

        // From here on, a seed must not count this member as free.
        if decision == Decision::Found {
            let Identity { cluster, member, .. } = identity;
            survey.port.announce(ClusterDescription {
                cluster: cluster.0,
                member: member.0,
                ..Default::default()
            });
        }
        return Ok(with_timeline(identity, descriptions));
    }

    let is_patient = state == ClusterState::Wait;
    if candidate.members.len() == 1 && !is_patient {
        return Err(Error::NoPeers);
    }

    let mut search = Search::new(candidate, false);
    let mut attempts = 0;
    let mut delay = Duration::ZERO;
    loop {
        let (decision, responses) = survey.round(&mut search, delay).await;
        let descriptions = relevant_descriptions(&decision, responses);
        match (&decision, assigned_identity(bootstrap, &descriptions)) {
            (Decision::Wait(wait), _) if is_patient || *wait != Wait::Cluster => {
                survey.readiness.set_waiting(wait);
                attempts = 0;
            }
            // The peers may still be starting, or may not have applied this member's addition.
            (
                _,
                Err(error @ (Error::NoResponse { .. } | Error::CountUnequal { .. } | Error::NoMatch { .. })),
            ) if is_patient || attempts + 1 < ATTEMPTS_MAX => {
                survey.readiness.set_waiting(error);
                attempts += 1;
            }
            (_, result) => return Ok(with_timeline(result?, descriptions)),
        }

        delay = RETRY_DELAY;
    }
}

/// Adds the timeline of the member's cluster. Of several copies, takes one that names the replaced
/// clusters, because seeds may differ in that.
fn with_timeline(identity: Identity, descriptions: Vec<ClusterDescription>) -> (Identity, Option<Timeline>) {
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

/// Returns the identity of a member that was started with `--initial-cluster-state=new`: that of a
/// founder, unless a running cluster has added a member with the same peer URLs.
fn founder_or_assigned_identity(
    bootstrap: &Bootstrap,
    responses: &[ClusterDescription],
) -> Result<Identity, Error> {
    // A founder's id follows from its peer URLs and the token. An added member has another one.
    let was_added = newest_cluster(responses).is_some_and(|cluster| {
        let founder_id = MemberId::at_bootstrap(local_urls(bootstrap), &cluster.token);
        find_local_id(bootstrap, cluster).is_ok_and(|id| id != founder_id)
    });
    if was_added {
        return assigned_identity(bootstrap, responses);
    }

    let identity = bootstrap.founder_identity();
    check_may_bootstrap(&identity, responses)?;
    Ok(identity)
}

/// Checks that this member may bootstrap: no peer belongs to another cluster or has seen this
/// member start before.
fn check_may_bootstrap(identity: &Identity, responses: &[ClusterDescription]) -> Result<(), Error> {
    responses.iter().try_for_each(|response| check_cluster(identity.cluster, response))?;
    responses.iter().try_for_each(|response| check_first_start(identity, None, response))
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
    let identity = Identity {
        cluster: ClusterId(cluster.cluster),
        member,
        token: cluster.token.clone(),
        origin: Origin::Joined,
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
    fn initial_member_joins_only_if_it_was_added_again() {
        let flags = flags("b", "t");
        let founder = flags.founder_identity();
        let running = |cluster, id, name| description(cluster, vec![member(1, "a", A), member(id, name, B)]);
        let resolve = |responses: &[ClusterDescription]| founder_or_assigned_identity(&flags, responses);

        let late = running(founder.cluster.0, founder.member.0, "");
        assert_eq!(resolve(&[late]), Ok(founder.clone()));
        let misconfigured = resolve(&[running(5, founder.member.0, "")]);
        assert!(matches!(misconfigured, Err(Error::AnotherCluster { .. })), "{misconfigured:?}");

        // The flags give another cluster id after a restore, or if they list added members.
        for cluster in [founder.cluster.0, 5] {
            let lagging = ClusterDescription { applied: 1, ..running(cluster, founder.member.0, "b") };
            let joined = resolve(&[running(cluster, 2, ""), lagging]).expect("b was added");
            assert_eq!((joined.cluster.0, joined.member.0, joined.origin), (cluster, 2, Origin::Joined));

            assert_eq!(resolve(&[running(cluster, 2, "b")]), Err(Error::AlreadyBootstrapped(MemberId(2))));
        }

        // The replacement registered its log, and lost it before it published its name.
        let mut registered = running(founder.cluster.0, 2, "");
        registered.incarnations.insert(2, 77);
        assert_eq!(resolve(&[registered]), Err(Error::AlreadyBootstrapped(MemberId(2))));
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
        assert!(matches!(refused, Err(Error::NoResponse { .. })), "{refused:?}");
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
