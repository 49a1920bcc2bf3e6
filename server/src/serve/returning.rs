//! Keeps a copied data directory, or one of a replaced cluster, from starting. The rules are in
//! `tenure_data::returning`. The finding is stored, because the other side may be down next time.

use tenure_data::data_dir::{Identity, Marker};
use tenure_data::ids::MemberId;
use tenure_data::returning::{Obstacle, Returning};
use tenure_data::{incarnations, recovery};
use tenure_disk::Files;
use tenure_disk::store::Store;
use tenure_proto::internal::DescribeRequest;

use super::Error;
use super::startup::Startup;
use crate::joining;

impl Startup<'_> {
    /// Fails if this member must not return to its cluster. It must not listen to peers yet.
    pub(super) async fn check_return(&self, identity: &Identity, store: &Store) -> Result<(), Error> {
        let Identity { cluster, member, .. } = *identity;
        let dir = self.data_dir.path();
        if self.data_dir.has_marker(Marker::Copied) {
            return Err(Error::Copied { member, marker: self.data_dir.marker_path(Marker::Copied) });
        }
        if self.data_dir.has_marker(Marker::Replaced) {
            return Err(Error::Superseded { member, marker: self.data_dir.marker_path(Marker::Replaced) });
        }

        let known = incarnations::load(&Files, dir, cluster, member)
            .map_err(|error| joining::Error::Storage { dir: dir.to_owned(), reason: error.to_string() })?;
        let flags = self.config.recovery_flags().cluster.and_then(Result::ok);
        let returning = Returning::read(identity, known.get(&member.0).copied(), flags, store)
            .map_err(recovery::Error::from)?;

        let addresses = |responses: &[_]| returning.addresses(responses);
        let responses = self.survey().query(addresses, |_| DescribeRequest::default()).await;
        match returning.obstacle(&responses) {
            None => Ok(()),
            Some(Obstacle::Original(address)) => {
                tracing::error!(%member, %address, "another process already runs as this member");
                self.data_dir.create_marker(&Files, Marker::Copied)?;
                Err(Error::Copied { member, marker: self.data_dir.marker_path(Marker::Copied) })
            }
            Some(Obstacle::Owner(owner)) => Err(Error::OtherOwner { path: dir.to_owned(), owner }),
            Some(Obstacle::Successor(successor)) => {
                Err(self.yield_to(successor, member, returning.members.iter().map(|peer| peer.id)))
            }
        }
    }

    /// Returns the error with which `member` stops for a recovered cluster, and marks its directory.
    /// A successor among its `peers` was forced, which the operator can undo by stopping that one.
    pub(super) fn yield_to(
        &self,
        successor: MemberId,
        member: MemberId,
        mut peers: impl Iterator<Item = u64>,
    ) -> Error {
        if peers.any(|peer| peer == successor.0) {
            return Error::Replaced { member, successor };
        }

        match self.data_dir.create_marker(&Files, Marker::Replaced) {
            Ok(()) => Error::Superseded { member, marker: self.data_dir.marker_path(Marker::Replaced) },
            Err(error) => error.into(),
        }
    }
}
