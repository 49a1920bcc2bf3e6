//! Copies the v2 keys of a running source, which the v3 API does not show. It uses the v2 API on
//! both sides, so it also copies back to etcd. The keys are copied only at the cutover, because
//! nothing renews their TTLs at the target until their clients have moved.

mod http;
mod listing;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use tenure_client::Client;
use tenure_data::recovery::HOLDER_TTL_MAX_S;

use super::copy::{Migration, REPAIRS_MAX};
use super::flags::Migrate;
use super::source::Source;
use super::verdict::Gap;
use crate::connection::login::Login;
use crate::failure::Failure;
use crate::output::{self, warn};
use http::{Member, Probe};
use listing::{CONCURRENCY, Listing, Node, stored_keys};

/// The hidden directories in which python-etcd and CTDB keep their locks.
const WELL_KNOWN_HIDDEN: [&str; 2] = ["/_locks", "/_locks/_ctdb"];

/// A migration's plan for the source's v2 keys.
pub enum V2Keys {
    None,
    LeftBehind(Gap),
    Copied(Box<Transfer>),
}

pub struct Transfer {
    source: Member,
    target: Member,
    /// The v3 clients of the source and the target.
    clusters: [Client; 2],
    prefix: String,
    keep_others: bool,
    /// The source at the start of the search for writers.
    observed: Option<Listing>,
}

impl V2Keys {
    /// Finds out whether v2 keys can be copied, and warns if not. Fails if that would overwrite or
    /// delete keys without the user's consent.
    pub async fn plan(
        flags: &Migrate,
        migration: &Migration,
        source_login: &Login,
    ) -> Result<V2Keys, Failure> {
        if flags.skip_v2 {
            return Ok(V2Keys::left_behind("--skip-v2 is set".to_owned(), false));
        }

        let prefix = flags.prefix.clone();
        let is_outside = !prefix.is_empty() && !prefix.starts_with('/');
        let root = if is_outside { "" } else { listing::root(&prefix) };
        let target = http::probe(&migration.target, &flags.certificates, flags.login.user()?, root).await;
        // The target's flags show whether the operator expects v2 keys.
        let are_expected = matches!(target, Probe::Served(_));

        let Source::Live(cluster) = &migration.source else {
            let reason = "a snapshot file has none; copy them from the running source with --from";
            return Ok(if are_expected {
                V2Keys::left_behind(reason.to_owned(), false)
            } else {
                // The file does not tell whether its cluster has any.
                warn(&format!("v2 keys, if the source has any, are not copied: {reason}"));
                V2Keys::LeftBehind(Gap::Omitted("any v2 keys".to_owned()))
            });
        };
        let source = http::probe(cluster, &flags.access.certificates(), source_login.user()?, root).await;
        if is_outside {
            if matches!(source, Probe::Served(_)) {
                warn(&format!(
                    "no v2 key has this prefix, as they all start with a slash; to copy them, use --prefix /{prefix}"
                ));
            }
            return Ok(V2Keys::None);
        }

        let (source, remedy) = match (source, target) {
            (Probe::Served(source), Probe::Served(target)) => {
                let clusters = [cluster.clone(), migration.target.clone()];
                let keep_others = flags.keep_others;
                let transfer = Transfer { source, target, clusters, prefix, keep_others, observed: None };
                if !flags.again && !keep_others {
                    transfer.check_target().await?;
                }
                return Ok(V2Keys::Copied(Box::new(transfer)));
            }
            (Probe::Served(source), Probe::Disabled) => {
                (Some(source), "start the target with --enable-v2".into())
            }
            (Probe::Served(source), Probe::Refused(reason) | Probe::Failed(reason)) => {
                (Some(source), format!("cannot use the target's v2 API: {reason}"))
            }
            (Probe::Disabled, _) => (None, "start both sides with --enable-v2".into()),
            (Probe::Refused(reason), _) => {
                let reason = format!("the source refuses to list its v2 keys ({reason}); check --from-user");
                return Ok(V2Keys::left_behind(reason, are_expected || prefix.is_empty()));
            }
            (Probe::Failed(reason), _) => {
                let are_required = are_expected || !stored_keys(cluster, &prefix).await?.is_empty();
                return Ok(V2Keys::left_behind(
                    format!("cannot use the source's v2 API: {reason}"),
                    are_required,
                ));
            }
        };

        let mut keys = stored_keys(cluster, &prefix).await?;
        if let Some(source) = source.filter(|_| keys.is_empty()) {
            keys.extend(
                Listing::read(&source, &prefix, &hidden_keys(&[], &prefix).await?).await?.nodes.into_keys(),
            );
        }
        let Some(first) = keys.first() else { return Ok(V2Keys::None) };
        let reason =
            format!("the source has {} v2 keys and directories (first: {first:?}); {remedy}", keys.len());
        Ok(V2Keys::left_behind(reason, true))
    }

    fn left_behind(reason: String, are_required: bool) -> V2Keys {
        let consequence = if are_required { ", so the migration will fail" } else { "" };
        warn(&format!("v2 keys are not copied{consequence}: {reason}"));
        V2Keys::LeftBehind(Gap::V2Keys { reason, are_required })
    }

    pub fn transfer(&mut self) -> Option<&mut Transfer> {
        if let V2Keys::Copied(transfer) = self { Some(transfer) } else { None }
    }

    /// Returns the source's v2 index, if its keys are copied. In etcd, it is unrelated to the revision.
    pub async fn source_index(&self) -> Result<Option<i64>, Failure> {
        let V2Keys::Copied(transfer) = self else { return Ok(None) };
        Ok(Some(transfer.source.call("GET", listing::root(&transfer.prefix), "quorum=true", "").await?.index))
    }

    /// Carries out the plan, and returns what the target lacks afterwards.
    pub async fn copy(&self) -> Result<Vec<Gap>, Failure> {
        match self {
            V2Keys::None => Ok(Vec::new()),
            V2Keys::LeftBehind(gap) => Ok(vec![gap.clone()]),
            V2Keys::Copied(transfer) => transfer.run().await,
        }
    }
}

/// Returns the hidden keys with this prefix that are well known, or that one of `clusters` reveals.
async fn hidden_keys(clusters: &[Client], prefix: &str) -> Result<BTreeSet<String>, Failure> {
    let mut keys = BTreeSet::from(WELL_KNOWN_HIDDEN.map(str::to_owned));
    for cluster in clusters {
        keys.extend(stored_keys(cluster, prefix).await?);
    }

    keys.retain(|key| {
        key.starts_with(prefix) && key.rsplit('/').next().is_some_and(|name| name.starts_with('_'))
    });
    Ok(keys)
}

impl Transfer {
    async fn read(&self, side: &Member) -> Result<Listing, Failure> {
        Listing::read(side, &self.prefix, &hidden_keys(&self.clusters, &self.prefix).await?).await
    }

    async fn check_target(&self) -> Result<(), Failure> {
        let target = self.read(&self.target).await?;
        let source = self.read(&self.source).await?;
        let Some(key) = target.first_unmatched(&source) else { return Ok(()) };
        Err(Failure::failed(format!(
            "the target has v2 keys that differ from the source's (first key: {key:?}); nothing was written. \
             Use --again to mirror the source, or --keep-others to keep the extra keys"
        )))
    }

    /// Records the source's state. Returns the seconds that are left of the longest TTL of a holder.
    pub async fn start_observing(&mut self) -> Result<f64, Failure> {
        let source = self.read(&self.source).await?;
        let longest_s = source.nodes.values().filter_map(holder_ttl_s).max();
        self.observed = Some(source);
        Ok(longest_s.unwrap_or(0) as f64)
    }

    /// Returns a key of the source that was written since [`Transfer::start_observing`].
    pub async fn first_written(&self) -> Result<Option<String>, Failure> {
        let source = self.read(&self.source).await?;
        Ok(self.observed.as_ref().and_then(|observed| source.first_written_since(observed)))
    }

    /// Copies the keys, and verifies them by reading both sides again.
    async fn run(&self) -> Result<Vec<Gap>, Failure> {
        let mut target = self.read(&self.target).await?;
        let mut source = self.read(&self.source).await?;
        let mut changed = None;
        for _ in 0..=REPAIRS_MAX {
            self.copy(&source, &target).await?;

            target = self.read(&self.target).await?;
            let copied = std::mem::replace(&mut source, self.read(&self.source).await?);
            // A key that has expired at the source may outlast it at the target.
            let extra = target.first_unmatched(&copied).filter(|_| !self.keep_others);
            changed =
                source.first_written_since(&copied).or(source.first_unmatched(&target).or(extra).cloned());
            if changed.is_none() {
                break;
            }
        }

        let files = source.nodes.values().filter(|node| node.value.is_some()).count();
        let mut summary = format!("copied {files} v2 keys and {} directories", source.nodes.len() - files);
        if let Some(ttl_s) = target.nodes.values().filter_map(|node| node.ttl_s).min() {
            summary += &format!("; the first TTL ends in {ttl_s} s");
        }
        output::print_line(&summary)?;

        let mut gaps = self.report(&source, &target).await?;
        gaps.extend(changed.map(Gap::Writer));
        Ok(gaps)
    }

    /// Warns about what a copy of the keys does not carry over, and returns the omissions.
    async fn report(&self, source: &Listing, target: &Listing) -> Result<Vec<Gap>, Failure> {
        let mut gaps = Vec::new();
        if stored_keys(&self.clusters[0], &self.prefix).await?.is_empty() {
            warn(
                "etcd does not list hidden v2 keys, whose names start with _; if there are any besides /_locks, \
                 copy each with --prefix and its full name, also within a hidden directory",
            );
        }

        if target.index < source.index && !source.nodes.is_empty() {
            warn(&format!(
                "the v2 index goes back from {} to {}; restart all v2 clients, and reset resources that fence with it",
                source.index, target.index
            ));
        }
        if let Some(key) = target.first_misordered() {
            warn(&format!(
                "new in-order keys will sort before {key:?}, and a lock on such keys can get two holders; empty \
                 these queues and locks, and rerun with --again"
            ));
            gaps.push(Gap::Omitted("the order of future in-order v2 keys".to_owned()));
        }

        if self.prefix.is_empty() && self.source.get("/v2/auth/enable").await?["enabled"] == true {
            let listed = self.source.get("/v2/auth/users").await?;
            let names =
                listed["users"].as_array().into_iter().flatten().filter_map(|user| user["user"].as_str());
            warn(
                "the source's v2 API has authentication with users of its own, which are not copied; add each with \
                 `tenure user add NAME --role NAME:readwrite:/_tenure/v2/keys/PATH/`, and run `tenure auth enable`",
            );
            let subject = format!("the v2 users {}", names.collect::<Vec<_>>().join(", "));
            gaps.push(Gap::Omitted(subject.trim_end().to_owned()));
        }
        Ok(gaps)
    }

    /// Makes the target equal to `source`.
    async fn copy(&self, source: &Listing, target: &Listing) -> Result<(), Failure> {
        let Listing { nodes: source, read_at, .. } = source;
        let target = &target.nodes;
        for (key, node) in target {
            let changes_type = source.get(key).map(|wanted| wanted.value.is_some() != node.value.is_some());
            if changes_type.unwrap_or(!self.keep_others) {
                self.target.call("DELETE", key, "recursive=true", "").await?;
            }
        }

        // Each level needs the directories of the level above.
        let mut levels: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (key, node) in source {
            if node.ttl_s.is_some() || !target.get(key).is_some_and(|existing| existing.matches(node)) {
                levels.entry(key.matches('/').count()).or_default().push((key, node));
            }
        }

        for level in levels.into_values() {
            let write = async |(key, node): (&String, &Node)| {
                let mut form = match &node.value {
                    Some(value) => format!("value={}", http::escape(value)),
                    None => format!(
                        "dir=true&prevExist={}",
                        target.get(key).is_some_and(|old| old.value.is_none())
                    ),
                };
                if let Some(ttl_s) = node.ttl_s {
                    // The search for writers must not shorten the time that stopped holders have to move.
                    let observed = self.observed.as_ref().and_then(|observed| observed.nodes.get(key));
                    let ttl_s = ttl_s.max(observed.and_then(holder_ttl_s).unwrap_or(0));
                    form += &format!("&ttl={}", ttl_s.saturating_sub(read_at.elapsed().as_secs()).max(1));
                }
                self.target.call("PUT", key, "noValueOnSuccess=true", &form).await.map(drop)
            };
            stream::iter(level).map(Ok).try_for_each_concurrent(CONCURRENCY, write).await?;
        }
        Ok(())
    }
}

/// Returns a node's remaining TTL, if it is short enough to be that of a lock or leader.
fn holder_ttl_s(node: &Node) -> Option<u64> {
    node.ttl_s.filter(|ttl_s| *ttl_s <= HOLDER_TTL_MAX_S)
}
