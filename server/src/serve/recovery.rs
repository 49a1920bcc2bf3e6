//! Gives a seed its cluster before Raft starts. A seed is a member with restored data, or one that
//! was started with `--force-new-cluster`; `tenure_data::recovery` describes the steps.
//!
//! That flag takes effect once. Later starts with the flag ignore it, so that a flag left in a unit
//! file does not remove members that were added since.

use std::time::Duration;

use tenure_data::data_dir::{DataDir, Identity, Marker, token_matches};
use tenure_data::founding::{Candidate, Data, Decision, Response};
use tenure_data::ids::ClusterId;
use tenure_data::recovery::{self, Seed, Source};
use tenure_data::urls::Address;
use tenure_disk::Files;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{ClusterDescription, Command, RevisionRaise, SeedDescription, Timeline};
use tenure_state::raise;

use super::Error;
use super::startup::{Startup, Storage};
use crate::config::Config;
use crate::joining;
use crate::node::Node;
use crate::runtime::ids::Rng;
use crate::runtime::simulation::blocking;

const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Startup<'_> {
    /// Returns the identity under which a claimed directory runs: `stored`, unless it is a seed.
    pub(super) async fn recover(&mut self, stored: Identity, storage: &Storage) -> Result<Identity, Error> {
        let Storage { wal, store, log_dir } = storage;
        if let Some(identity) = recovery::resume(&Files, &self.data_dir, wal, store)? {
            return Ok(identity);
        }

        let flags = self.config.recovery_flags();
        let Some(source) = Source::detect(&self.data_dir, &flags, log_dir, wal, store)? else {
            self.data_dir.check_token(&stored, &flags.token)?;
            // An earlier version has run on this restore, and has raised the revision if it could.
            self.data_dir.remove_marker(&Files, Marker::Restored)?;
            self.check_return(&stored, store).await?;
            return Ok(stored);
        };

        // Respond before the slow reading, so that empty members do not found a cluster meanwhile.
        self.port
            .announce(ClusterDescription { seed: Some(SeedDescription::default()), ..Default::default() });
        self.listen_to_peers().await?;
        self.readiness.set_working("reading the recovered data");

        let (data_dir, identity, Storage { wal, store, .. }) =
            (self.data_dir.clone(), stored.clone(), storage.clone());
        let seed = blocking(move || Seed::read(&Files, source, &data_dir, &identity, &flags, &wal, &store))
            .await??;
        self.port.announce(seed.candidate.description());

        let Some(timeline) = self.choose_timeline(&seed).await? else {
            // Other members of an earlier version's restore already run under its ids.
            if self.data_dir.has_marker(Marker::Restored) {
                self.data_dir.create_marker(&Files, Marker::RaiseAfterRestore)?;
            }
            return Ok(stored);
        };
        self.enter(&seed, timeline, storage).await
    }

    /// Founds or adopts a timeline. Returns `None` if the member is to keep its ids.
    async fn choose_timeline(&self, seed: &Seed) -> Result<Option<Timeline>, Error> {
        for warning in seed.holders.warnings() {
            tracing::warn!("{warning}");
        }
        let (decision, responses) = self.inquiry().decide(&seed.candidate, &seed.holders).await;

        match decision {
            Decision::Found => Ok(Some(self.found(seed, &responses))),
            Decision::Adopt(timeline)
                if token_matches(self.config.initial_cluster_token(), &timeline.token) =>
            {
                Ok(Some(timeline))
            }
            Decision::Adopt(timeline) => {
                let expected = self.config.initial_cluster_token().to_owned();
                let urls = Address::join(&seed.candidate.members);
                Err(joining::Error::AnotherToken { found: timeline.token, expected, urls }.into())
            }
            Decision::Join(_) => Ok(None),
            Decision::Refuse(cluster, addresses) => {
                Err(joining::Error::cluster_running(&seed.candidate, cluster, &addresses).into())
            }
            Decision::Wait(_) => unreachable!("the inquiry repeats until the decision is not to wait"),
        }
    }

    /// Chooses a new timeline, and logs what the operator has to know about it.
    fn found(&self, seed: &Seed, responses: &[Response]) -> Timeline {
        let skip = self.config.recovery.revision_skip;
        let (timeline, is_as_intended) =
            seed.found(responses, skip, self.clock.unix_ms(), Rng::from_system().next_u64());

        if !is_as_intended {
            warn_of_wrong_clock();
        } else if matches!(skip, raise::Skip::By(_)) || seed.fixed_compacted.is_some() {
            tracing::warn!(
                "a fixed number of revisions was skipped; fencing tokens repeat if the lost history was longer, \
                 or if the same data is recovered again"
            );
        }

        let Candidate { members, former, .. } = &seed.candidate;
        let keeps_an_address = members.iter().any(|member| former.iter().any(|old| old.overlaps(member)));
        if !former.is_empty() && !keeps_an_address {
            tracing::warn!(
                "no member has a peer URL of the former cluster, so nothing stops its members if they return, \
                 unless one of them had moved here; make sure that they cannot start"
            );
        }

        let former = former.len();
        if matches!(seed.candidate.data, Data::Forced { .. }) {
            tracing::warn!(
                "--force-new-cluster made this member the only member of its cluster; acknowledged writes that \
                 it had not received are lost. Never start the other members with their old data: add new \
                 members with `tenure member add`, and remove the flag"
            );
        } else if timeline.members.len() < former {
            tracing::warn!(
                members = timeline.members.len(),
                former,
                "the restored cluster has fewer members than the backup; add the others with `tenure member add`"
            );
        }
        timeline
    }

    /// Makes the seed a member of `timeline`.
    async fn enter(&self, seed: &Seed, timeline: Timeline, storage: &Storage) -> Result<Identity, Error> {
        let place =
            seed.place_in(timeline.clone()).expect("a timeline is founded or adopted only by its members");
        let (data_dir, Storage { wal, store, .. }) = (self.data_dir.clone(), storage.clone());
        let identity = blocking(move || recovery::begin(&Files, &data_dir, &place, &wal, &store)).await??;

        tracing::info!(
            cluster = %ClusterId(timeline.cluster), member = %identity.member, revision = timeline.revision,
            "the recovered data is now the first state of a new cluster"
        );
        self.port.announce(describe(&identity, timeline));
        Ok(identity)
    }
}

/// Describes a member of a timeline while it loads its store.
fn describe(identity: &Identity, timeline: Timeline) -> ClusterDescription {
    ClusterDescription {
        cluster: identity.cluster.0,
        token: identity.token.clone(),
        members: identity.first_member_list(),
        applied: timeline.position.unwrap_or_default().index,
        member: identity.member.0,
        voters: identity.first_members.keys().copied().collect(),
        timeline: Some(timeline),
        ..ClusterDescription::default()
    }
}

/// Records whether this start has `--force-new-cluster`. `was_applied` is the earlier record.
pub(super) fn remember_force_flag(
    config: &Config,
    data_dir: &DataDir,
    was_applied: bool,
) -> Result<(), Error> {
    if config.force_new_cluster && was_applied {
        tracing::warn!(
            "--force-new-cluster was already applied at an earlier start and is ignored: remove it; if the \
             majority was lost again, start this member once without the flag, then restart it with the \
             flag"
        );
    }
    Ok(data_dir.set_marker(&Files, Marker::Forced, config.force_new_cluster)?)
}

/// Completes a recovery that version 0.2.0 has begun, which raised the revision through the log.
pub(super) async fn complete_earlier(config: &Config, data_dir: &DataDir, node: &Node) -> Result<(), Error> {
    let completes_restore = data_dir.has_marker(Marker::RaiseAfterRestore);
    // With other members left, the forced start was interrupted before anything was lost.
    let was_forced = data_dir.has_marker(Marker::RaiseAfterForce) && node.members.list().len() == 1;

    if completes_restore || was_forced {
        raise_through_log(node, config.recovery.revision_skip, completes_restore).await;
    }

    for marker in [Marker::Restored, Marker::RaiseAfterRestore, Marker::RaiseAfterForce] {
        data_dir.remove_marker(&Files, marker)?;
    }
    Ok(())
}

/// Proposes a raise of the revision until it is applied. With `completes_restore`, only the first
/// member's proposal has an effect.
async fn raise_through_log(node: &Node, skip: raise::Skip, completes_restore: bool) {
    let known = node.view.machine().revision();
    let target = raise::target(known, node.members.median_unix_ms().await, skip);
    if !target.from_clock && !matches!(skip, raise::Skip::By(_)) {
        warn_of_wrong_clock();
    }

    let raise = RevisionRaise { revision: target.revision.0, compact: true, completes_restore };
    let command = Command { operation: Some(Operation::RevisionRaise(raise)), ..Command::default() };
    while node.writer.write_internal(command.clone()).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn warn_of_wrong_clock() {
    tracing::warn!(
        "the wall clock is implausible or behind the stored revision, so a fixed number of revisions was \
         skipped; fencing tokens may repeat. Correct the clock, then POST the highest token in use as \
         `above` to /v1/raise-revision"
    );
}
