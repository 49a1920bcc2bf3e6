//! Keeps the target's revisions above the source's revision and v2 index, because applications use
//! both as fencing tokens.

use tenure_client::Error;
use tenure_client::proto::tenure::v1::RaiseRevisionRequest;
use tonic::Code;

use super::copy::Migration;
use super::retry::with_retries;
use super::source::latest_revision;
use super::v2::V2Keys;
use crate::failure::Failure;
use crate::output::warn;

/// Revision of a cluster in which no key was ever written.
const INITIAL_REVISION: i64 = 1;
/// Lowest revision with more than the 14 digits that Lua's JSON encoders write.
const LONG_REVISION: i64 = 100_000_000_000_000;

pub struct Revisions {
    /// False with `--no-raise`.
    may_raise: bool,
    /// Allows compacting the target's history, which rejects watches that resume from a
    /// revision of the source.
    compact: bool,
    /// The revision to which the target was raised, or 0.
    raised_to: i64,
    /// The source's revision in the last warning, or 0.
    warned_at: i64,
    has_warned_of_length: bool,
}

impl Revisions {
    /// Creates the state for raising the target's revision. Enables compaction only if the target
    /// has never been written or `replaces_all` is set, because other clients may need its history.
    pub async fn new(
        migration: &Migration,
        replaces_all: bool,
        may_raise: bool,
    ) -> Result<Revisions, Failure> {
        let revision = latest_revision(&migration.target, &migration.range).await?;
        if !may_raise {
            warn(&format!(
                "left the target at revision {revision}, so fencing tokens may go backwards for clients \
                 that move from the source to the target; if any do, reset the resources that check their \
                 tokens, and restart them"
            ));
        }

        let compact = replaces_all || revision == INITIAL_REVISION;
        Ok(Revisions { may_raise, compact, raised_to: 0, warned_at: 0, has_warned_of_length: false })
    }

    /// Raises the target's revision if that is allowed, and warns once if it is too long for some
    /// clients.
    pub async fn raise(&mut self, migration: &Migration, v2_keys: &V2Keys) -> Result<(), Failure> {
        if self.may_raise {
            self.raise_above_source(migration, v2_keys.source_index().await?).await?;
        }

        let revision = latest_revision(&migration.target, &migration.range).await?;
        if revision < LONG_REVISION || self.has_warned_of_length {
            return Ok(());
        }

        let remedy = if migration.source.revision(&migration.range).await? < LONG_REVISION {
            "migrate into a new, empty cluster without --revision-skip microseconds"
        } else {
            "migrate into a new, empty cluster with --no-raise, and reset the resources that check fencing tokens"
        };
        warn(&format!(
            "the target's revision {revision} has more than 14 digits, which Lua clients such as Apache APISIX \
             round, so that they miss changes; for such clients, {remedy}"
        ));
        self.has_warned_of_length = true;
        Ok(())
    }

    /// Raises the target's revision above the source's, so that fencing tokens keep increasing.
    ///
    /// Also compacts the target's history if `compact` is set. Fails if a target that is behind
    /// refuses. etcd has no such call, and can only be raised after the copy, so it gets a warning.
    async fn raise_above_source(
        &mut self,
        migration: &Migration,
        v2_index: Option<i64>,
    ) -> Result<(), Failure> {
        let source_revision = migration.source.revision(&migration.range).await?.max(INITIAL_REVISION);
        let above = source_revision.max(v2_index.unwrap_or(0));
        // An earlier call has already raised the revision far enough.
        if above.saturating_add(1) < self.raised_to {
            return Ok(());
        }

        let admin = migration.target.admin();
        let request = RaiseRevisionRequest { above, compact: self.compact };
        match with_retries(|| admin.raise_revision(request)).await {
            Ok(response) => {
                self.raised_to = response.header.unwrap_or_default().revision;
                let history = if self.compact {
                    "compacted its history"
                } else {
                    "kept its history; do not resume watches from revisions of the source"
                };
                warn(&format!("raised the target to revision {} and {history}", self.raised_to));
            }
            Err(Error::Refused { code: Code::Unimplemented, text, .. }) => {
                let revision = latest_revision(&migration.target, &migration.range).await?;
                let has_warned = self.warned_at == source_revision;
                if revision < source_revision && !has_warned {
                    self.warned_at = source_revision;
                    let v2_advice = match v2_index {
                        Some(_) => {
                            ". That restore erases etcd's v2 keys and v2 users, so keep the source \
                                    running, and then rerun this command with --again"
                        }
                        None => ", which erases any v2 keys in etcd",
                    };
                    warn(&format!(
                        "fencing tokens may go backwards: the source is at revision {source_revision}, the \
                         target is at revision {revision} and cannot be raised ({text}). Restore a \
                         snapshot of the target with --bump-revision={source_revision} --mark-compacted{v2_advice}"
                    ));
                }
            }
            Err(Error::Refused { text, .. }) => {
                let revision = latest_revision(&migration.target, &migration.range).await?;
                if revision < above {
                    return Err(Failure::failed(format!(
                        "cannot raise the target from revision {revision} above the source's {above} ({text}), \
                         so fencing tokens would go backwards; migrate as a user with the role root, or pass \
                         --no-raise if no client fences with revisions"
                    )));
                }
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
