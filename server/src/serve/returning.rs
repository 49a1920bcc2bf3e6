//! Keeps a copied data directory, or one of a replaced cluster, from starting. The rules are in
//! `tenure_data::returning`. The finding is stored, because the other side may be down next time.

use std::time::Duration;

use tenure_data::data_dir::{Identity, Marker};
use tenure_data::founding::Response;
use tenure_data::ids::MemberId;
use tenure_data::returning::{Obstacle, Returning, is_twin};
use tenure_data::{incarnations, recovery};
use tenure_disk::Files;
use tenure_disk::store::Store;
use tenure_proto::internal::DescribeRequest;

use super::Error;
use super::startup::Startup;
use crate::joining;
use crate::node::Node;

/// Longest pause between two calls of a running member to its listed address.
const PAUSE_MAX: Duration = Duration::from_secs(30);

impl Startup<'_> {
    /// Fails if this member must not return to its cluster. It must not listen to peers yet.
    pub(super) async fn check_return(&self, identity: &Identity, store: &Store) -> Result<(), Error> {
        let Identity { cluster, member, .. } = *identity;
        let dir = self.data_dir.path();
        if self.data_dir.has_marker(Marker::Copied) {
            return Err(Error::Copied { member, marker: self.data_dir.marker_path(Marker::Copied) });
        }
        if self.data_dir.has_marker(Marker::Replaced) {
            return Err(Error::Replaced { member, marker: self.data_dir.marker_path(Marker::Replaced) });
        }
        if self.data_dir.has_marker(Marker::Outdated) {
            return Err(Error::Outdated { member, marker: self.data_dir.marker_path(Marker::Outdated) });
        }

        let known = incarnations::load(&Files, dir, cluster, member)
            .map_err(|error| joining::Error::Storage { dir: dir.to_owned(), reason: error.to_string() })?;
        let flags = self.config.recovery_flags().cluster.and_then(Result::ok);
        let timeline = recovery::stored_timeline(dir, identity)?;
        let returning = Returning::read(identity, known.get(&member.0).copied(), flags, timeline, store)
            .map_err(recovery::Error::from)?;

        let addresses = |responses: &[_]| returning.addresses(responses);
        let responses = self.inquiry().query(addresses, |_| DescribeRequest::default()).await;
        match returning.obstacle(&responses) {
            None => Ok(()),
            Some(Obstacle::Original(address)) => {
                tracing::error!(%member, %address, "another process already runs as this member");
                self.data_dir.create_marker(&Files, Marker::Copied)?;
                Err(Error::Copied { member, marker: self.data_dir.marker_path(Marker::Copied) })
            }
            Some(Obstacle::Owner(owner)) => Err(Error::OtherOwner { path: dir.to_owned(), owner }),
            Some(Obstacle::Successor) => Err(self.yield_to_successor(member)),
        }
    }

    /// Reports an original that starts after this copy. This member keeps serving: it may have moved
    /// long ago, and stopping it would leave only the outdated data of its former host.
    pub(super) async fn watch_for_original(&self, node: &Node) -> ! {
        let member = node.peers.local_id();
        let mut pause = self.config.raft.election_timeout;

        // Only a sole voter can serve beside its original.
        while self.data_dir.was_claimed() && node.consensus.voters() == [member.0] {
            tokio::time::sleep(pause).await;
            pause = (pause + pause / 4).min(PAUSE_MAX);

            let Some(Response { address, description }) = self.find_twin(node).await else { continue };
            if description.process_id == node.peers.process_id() {
                break;
            }

            tracing::error!(
                %member, %address,
                "another process runs as this member, and both can grant the same locks; run `tenure doctor` \
                 with the endpoints of both, and stop the one whose data you do not need"
            );
            pause = PAUSE_MAX;
        }
        std::future::pending().await
    }

    /// Returns the response of this member's listed address, if it has this member's identity.
    async fn find_twin(&self, node: &Node) -> Option<Response> {
        let home = node.members.local_address()?;
        let response =
            self.inquiry().query(|_| vec![home.clone()], |_| DescribeRequest::default()).await.pop()?;

        let member = node.peers.local_id();
        let incarnation = node.peers.incarnations().table_for_peers().get(&member.0).copied();
        is_twin(&response.description, node.peers.cluster(), member, incarnation).then_some(response)
    }

    /// Has the directory marked as soon as it is found to have lost entries, however this member
    /// stops afterwards. Only the current leader can tell, so the next start may not find out.
    pub(super) fn remember_lost_entries(&self, node: &Node) {
        let data_dir = self.data_dir.clone();
        node.consensus.on_lost_entries(move || {
            if let Err(error) = data_dir.create_marker(&Files, Marker::Outdated) {
                tracing::error!("{error}");
            }
        });
    }

    /// Returns the error with which `member` stops for a recovered cluster, and marks its directory.
    pub(super) fn yield_to_successor(&self, member: MemberId) -> Error {
        match self.data_dir.create_marker(&Files, Marker::Replaced) {
            Ok(()) => Error::Replaced { member, marker: self.data_dir.marker_path(Marker::Replaced) },
            Err(error) => error.into(),
        }
    }
}
