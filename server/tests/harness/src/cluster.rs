//! A cluster of server processes, each with its own directory. Members can be stopped, killed,
//! frozen and restarted one by one. The leader is looked up each time, never cached.

use std::time::Duration;

use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::{StatusRequest, StatusResponse};

use super::server::{Launch, Server};

/// Time limit for anything that a healthy cluster does within one or two elections.
const TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit for a status request: a frozen server accepts connections but never responds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Members by number, counted from 0. Member 0 is named `m0`.
pub struct Cluster {
    pub members: Vec<Server>,
}

impl Cluster {
    /// Starts a new cluster and waits until every member serves.
    pub fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[])
    }

    /// Like [`start`](Cluster::start), with additional flags for every member.
    pub fn start_with(size: usize, extra_flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepared(size, extra_flags);
        cluster.start_all();
        cluster
    }

    /// Starts all members, which must be stopped, and waits until they serve.
    pub fn start_all(&mut self) {
        self.members.iter_mut().for_each(Server::spawn);
        self.members.iter_mut().for_each(Server::wait_until_ready);
    }

    /// Starts these members together and waits until they serve.
    pub fn start_members(&mut self, members: &[usize]) {
        members.iter().for_each(|member| self.members[*member].spawn());
        members.iter().for_each(|member| self.members[*member].wait_until_ready());
    }

    /// Prepares the members of a new cluster without starting them.
    pub fn prepared(size: usize, extra_flags: &[&str]) -> Cluster {
        Cluster::configured(size, |_, launch| {
            launch.extra_flags = extra_flags.iter().map(ToString::to_string).collect();
        })
    }

    /// Like [`prepared`](Cluster::prepared), but calls `configure` with each member's number and
    /// settings before their peer URLs are collected.
    pub fn configured(size: usize, mut configure: impl FnMut(usize, &mut Launch)) -> Cluster {
        let dirs: Vec<_> =
            (0..size).map(|_| tempfile::tempdir().expect("cannot create a temporary directory")).collect();
        let mut launches: Vec<Launch> =
            dirs.iter().map(|dir| Launch::single_member(Launch::program_under_test(), dir.path())).collect();
        for (number, launch) in launches.iter_mut().enumerate() {
            launch.name = format!("m{number}");
            configure(number, launch);
        }

        let peers = launches.iter().map(|launch| format!("{}={}", launch.name, launch.peer_url()));
        let initial_cluster = peers.collect::<Vec<_>>().join(",");
        let prepare = |(mut launch, dir): (Launch, _)| {
            launch.initial_cluster = Some(initial_cluster.clone());
            Server::prepared(launch, dir)
        };
        Cluster { members: launches.into_iter().zip(dirs).map(prepare).collect() }
    }

    /// Prepares another member, which will join the members in `existing`, and returns its number.
    /// The cluster must have added it before it is started.
    pub fn prepare_member(&mut self, existing: &[usize], extra_flags: &[&str]) -> usize {
        let number = self.members.len();
        let dir = tempfile::tempdir().expect("cannot create a temporary directory");
        let mut launch = Launch::single_member(Launch::program_under_test(), dir.path());
        launch.name = format!("m{number}");

        let others = existing.iter().map(|member| &self.members[*member].launch);
        let peers = others.chain([&launch]).map(|launch| format!("{}={}", launch.name, launch.peer_url()));
        launch.initial_cluster = Some(peers.collect::<Vec<_>>().join(","));
        launch.extra_flags = ["--initial-cluster-state", "existing"]
            .iter()
            .chain(extra_flags)
            .map(ToString::to_string)
            .collect();

        self.members.push(Server::prepared(launch, dir));
        number
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Server::endpoint).collect()
    }

    /// Returns a member's status, or `None` if it does not serve.
    pub async fn status(&self, member: usize) -> Option<StatusResponse> {
        let request = async {
            let mut client = MaintenanceClient::connect(self.members[member].endpoint()).await.ok()?;
            client.status(StatusRequest {}).await.ok()
        };
        Some(tokio::time::timeout(STATUS_TIMEOUT, request).await.ok()??.into_inner())
    }

    /// Waits for a member that reports itself as the leader. If several do, the one with the
    /// highest term wins.
    pub async fn leader(&self) -> usize {
        self.leader_other_than(None).await
    }

    /// Like [`leader`](Cluster::leader), but ignores `former`, which may not know yet that it was
    /// deposed.
    pub async fn leader_other_than(&self, former: Option<usize>) -> usize {
        let search = async {
            loop {
                let mut leading = None;
                for member in (0..self.members.len()).filter(|member| Some(*member) != former) {
                    let Some(status) = self.status(member).await else { continue };
                    // A member that does not serve yet may report 0 for both.
                    if status.leader != 0
                        && status.header.is_some_and(|header| header.member_id == status.leader)
                    {
                        leading = leading.max(Some((status.raft_term, member)));
                    }
                }
                match leading {
                    Some((_, member)) => return member,
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };

        tokio::time::timeout(TIMEOUT, search).await.expect("no leader was elected in time")
    }

    /// Waits until a member has applied everything that the leader had applied at the time of the
    /// call.
    pub async fn wait_until_caught_up(&self, member: usize) {
        let caught_up = async {
            let target_index = loop {
                if let Some(status) = self.status(self.leader().await).await {
                    break status.raft_applied_index;
                }
            };

            while self.status(member).await.is_none_or(|status| status.raft_applied_index < target_index) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        tokio::time::timeout(TIMEOUT, caught_up).await.expect("the member did not catch up");
    }
}
