//! Reads a seed from a data directory, and chooses the timeline that it founds.

use std::path::Path;
use std::time::Duration;

use prost::Message;
use sha1::{Digest, Sha1};
use tenure_disk::Disk;
use tenure_disk::store::Store;
use tenure_disk::wal::Wal;
use tenure_proto::internal::{
    Applied, LogPosition, Node, ReplacedCluster, StoredSeed, StoredTimeline, Timeline,
};
use tenure_state::raise::{self, Skip, Target};
use tenure_state::{Fatal, Machine, Revision, stored};

use super::succession::{self, PREDECESSORS_MAX};
use super::timeline::PENDING;
use super::{Error, HOLDER_TTL_MAX_S, Holders, stored_timeline};
use crate::bootstrap::{Bootstrap, DEFAULT_PEER_URL};
use crate::data_dir::{DEFAULT_TOKEN, DataDir, Identity, Marker, read_message};
use crate::founding::{Assigned, Candidate, Data, FORCED_FINGERPRINT, Response};
use crate::ids::{ClusterId, MemberId};
use crate::restore::RESTORED_LOG_ID;
use crate::urls::Address;
use crate::{incarnations, load, stopped};

/// File that a restore leaves for the first start.
pub(crate) const SEED: &str = "SEED";

/// The server's flags that concern a seed.
#[derive(Clone, Debug)]
pub struct Flags {
    /// The cluster that `--initial-cluster` and `--initial-advertise-peer-urls` describe, or the
    /// error in them. `None` if neither is set.
    pub cluster: Option<Result<Bootstrap, String>>,
    pub token: String,
    pub force_new_cluster: bool,
    /// The value of `--recovery-wait`.
    pub wait: Option<Duration>,
}

/// The operation that has made a data directory a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Restore,
    /// `--force-new-cluster` on the data of a member.
    Force,
}

/// A member with recovered data and without a cluster.
#[derive(Clone, Debug)]
pub struct Seed {
    pub candidate: Candidate,
    pub token: String,
    /// The highest revision of the old cluster that the data proves.
    pub revision: Revision,
    /// The compacted revision, if `--bump-revision` has chosen both revisions for good.
    pub fixed_compacted: Option<Revision>,
    pub auth_revision: u64,
    /// A position after everything in the log and the store.
    pub position: LogPosition,
    /// Set with `--force-new-cluster`, which keeps the member's id.
    pub member: Option<MemberId>,
    /// These three become the fields of the timeline with the same names.
    pub predecessors: Vec<u64>,
    pub source_cluster: u64,
    pub replaced: Vec<ReplacedCluster>,
    pub holders: Holders,
}

/// Writes the file by which the first start knows the backup.
pub fn write_seed_file(disk: &dyn Disk, data_dir: &DataDir, seed: &StoredSeed) -> Result<(), Error> {
    Ok(data_dir.write_message(disk, SEED, seed)?)
}

/// Returns whether a directory is restored or half recovered. It then has provisional members and
/// revisions, which no backup may take for those of a cluster.
pub fn is_unfinished(data_dir: &Path, applied: &Applied) -> bool {
    applied.position == Some(load::to_position(RESTORED_LOG_ID)) || data_dir.join(PENDING).exists()
}

impl Source {
    /// Finds out whether a claimed directory is a seed. `log_dir` is the directory of `wal`.
    pub fn detect(
        data_dir: &DataDir,
        flags: &Flags,
        log_dir: &Path,
        wal: &Wal,
        store: &Store,
    ) -> Result<Option<Source>, Error> {
        let applied = load::applied(store)?.position;
        let log = wal.state();

        if applied == Some(load::to_position(RESTORED_LOG_ID)) {
            let has_seed_file = read_message::<StoredSeed>(data_dir.path(), SEED)?.is_some();
            // The log is empty if only the server was given `--wal-dir`.
            if log.last == Some(RESTORED_LOG_ID) || (log.last.is_none() && has_seed_file) {
                return Ok(Some(Source::Restore));
            }

            // Otherwise an earlier version has added entries, unless this is another member's log.
            let has_other_log = log_dir != data_dir.log_dir() && data_dir.log_dir().exists();
            if has_seed_file && (log.last_purged != Some(RESTORED_LOG_ID) || has_other_log) {
                return Err(Error::ForeignLog(log_dir.to_owned()));
            }
        }

        let has_data = log.last.is_some() || applied.is_some();
        let is_forced = flags.force_new_cluster && !data_dir.has_marker(Marker::Forced);
        Ok((is_forced && has_data).then_some(Source::Force))
    }
}

impl Seed {
    /// Reads the whole state, including the effect of a member's log. The member can still return to
    /// its cluster afterwards. Blocks on disk I/O.
    pub fn read(
        disk: &dyn Disk,
        source: Source,
        data_dir: &DataDir,
        identity: &Identity,
        flags: &Flags,
        wal: &Wal,
        store: &Store,
    ) -> Result<Seed, Error> {
        let machine = match source {
            Source::Restore => load::machine(store, 0)?,
            Source::Force => stopped::preview(wal, store)?,
        };
        store.sync()?;

        // A restore has skipped some revisions for earlier versions. Those do not count here.
        let has_margin = source == Source::Restore
            && [Marker::Restored, Marker::RaiseAfterRestore]
                .iter()
                .any(|marker| data_dir.has_marker(*marker));
        let margin = if has_margin { raise::offline_margin(machine.revision()) } else { 0 };
        let revision = Revision(machine.revision().0 - margin);
        let is_fixed = source == Source::Restore && !has_margin && !flags.force_new_cluster;

        let seed_file: StoredSeed = read_message(data_dir.path(), SEED)?.unwrap_or_default();
        let mut source_cluster = seed_file.source_cluster;
        let mut predecessors = Vec::new();
        let (candidate, replaced) = match source {
            Source::Restore => {
                let candidate = restored_candidate(disk, data_dir, identity, flags, store, revision)?;
                let former: Vec<_> =
                    seed_file.former_members.iter().map(|node| Address::parse(&node.peer_urls)).collect();
                let StoredSeed { replaced, replaced_in_place, .. } = seed_file;
                let replaced =
                    succession::replaced_by_restore(replaced, replaced_in_place, &former, &candidate.members);
                (candidate, replaced)
            }
            Source::Force => {
                let earlier = stored_timeline(data_dir.path(), identity)?.unwrap_or_default();
                source_cluster = identity.cluster.0;
                predecessors.push(source_cluster);
                predecessors.extend(earlier.predecessors.into_iter().take(PREDECESSORS_MAX - 1));

                let members = machine.members().iter().map(|member| member.id).collect();
                let latest =
                    ReplacedCluster { cluster: source_cluster, members, ..ReplacedCluster::default() };
                let replaced = succession::merge(std::iter::once(latest).chain(earlier.replaced));
                (forced_candidate(identity, flags, &machine, last_position(wal, store)?)?, replaced)
            }
        };

        let wait = flags.wait.or(candidate.is_initial().then_some(Duration::ZERO));
        let holders = Holders::read(&machine, store, wait);

        Ok(Seed {
            candidate,
            token: if flags.token == DEFAULT_TOKEN { &identity.token } else { &flags.token }.clone(),
            revision,
            fixed_compacted: is_fixed.then(|| machine.compacted()),
            auth_revision: machine.auth().revision(),
            position: next_position(wal, store)?,
            member: flags.force_new_cluster.then_some(identity.member),
            predecessors,
            source_cluster,
            replaced,
            holders,
        })
    }

    /// Chooses a new timeline. `random` becomes its cluster id. Also returns false if the revision
    /// should have followed the clock, but could not.
    pub fn found(&self, responses: &[Response], skip: Skip, unix_ms: u64, random: u64) -> (Timeline, bool) {
        let unix_ms = self.median_time(responses, unix_ms);
        let Target { revision, from_clock } = raise::target(self.revision, unix_ms, skip);
        let is_as_intended = from_clock || self.fixed_compacted.is_some() || matches!(skip, Skip::By(_));
        let (revision, compacted) = match self.fixed_compacted {
            Some(compacted) => (self.revision, compacted),
            None => (revision, revision),
        };

        // A password change ends only the tokens of lower auth revisions.
        let known_auth_revision = Revision(self.auth_revision.cast_signed());
        let auth_revision =
            raise::target(known_auth_revision, unix_ms, Skip::Clock).revision.0.cast_unsigned();

        // Id 0 means "no cluster".
        let cluster = ClusterId(random.max(1));
        let node = |address: &Address| {
            let peer_urls = address.to_strings();
            let id = self.member.unwrap_or_else(|| MemberId::at_bootstrap(&peer_urls, &cluster.to_string()));
            Node { id: id.0, peer_urls, voter_wanted: true }
        };

        let session_ttl_max_s = self.holders.wait.as_secs().max(HOLDER_TTL_MAX_S);
        let timeline = Timeline {
            cluster: cluster.0,
            token: self.token.clone(),
            members: self.candidate.members.iter().map(node).collect(),
            fingerprint: match self.candidate.data {
                Data::Restored { fingerprint, .. } => fingerprint ^ session_ttl_max_s,
                Data::Forced { .. } | Data::Empty => FORCED_FINGERPRINT,
            },
            position: Some(self.position),
            revision: revision.0,
            compacted: compacted.0,
            auth_revision,
            predecessors: self.predecessors.clone(),
            source_cluster: self.source_cluster,
            replaced: self.replaced.clone(),
            is_initial: self.candidate.is_initial(),
            unix_ms,
            session_ttl_max_s,
            wait_s: self.holders.wait.as_secs(),
            sync_keys: self.holders.sync_keys.iter().map(|key| key.0.clone()).collect(),
        };
        (timeline, is_as_intended)
    }

    /// Returns the median of the clocks of the new cluster's members; the upper one on a tie.
    fn median_time(&self, responses: &[Response], local_ms: u64) -> u64 {
        let members = responses.iter().filter(|response| self.candidate.members.contains(&response.address));
        let mut times: Vec<u64> = members.map(|response| response.description.unix_ms).collect();
        times.retain(|time| *time > 0);
        times.push(local_ms);

        times.sort_unstable();
        times[times.len() / 2]
    }

    /// Returns this member's record of `timeline`, or `None` if that has no member at its address.
    pub fn place_in(&self, mut timeline: Timeline) -> Option<StoredTimeline> {
        // Take the clusters that this seed is certain to replace, if the founder's seed had none.
        let is_certain = |replaced: &[ReplacedCluster]| replaced.iter().any(|replaced| !replaced.is_presumed);
        if !is_certain(&timeline.replaced) && is_certain(&self.replaced) {
            timeline.replaced.clone_from(&self.replaced);
        }

        let is_local = |node: &&Node| Address::parse(&node.peer_urls) == self.candidate.address;
        let member = timeline.members.iter().find(is_local)?.id;
        Some(StoredTimeline { timeline: Some(timeline), member, is_forced: self.member.is_some() })
    }
}

/// Describes a restored directory. Its members come from the server's flags, unless the restore was
/// given its own.
fn restored_candidate(
    disk: &dyn Disk,
    data_dir: &DataDir,
    identity: &Identity,
    flags: &Flags,
    store: &Store,
    revision: Revision,
) -> Result<Candidate, Error> {
    let mut address = address_in(identity);
    let mut members: Vec<Address> =
        identity.first_members.values().map(|urls| Address::parse(urls)).collect();

    // An earlier version left no file. Its default address shows that it was given no members.
    let seed_file = read_message::<StoredSeed>(data_dir.path(), SEED)?;
    let has_members = match &seed_file {
        Some(seed_file) => seed_file.has_members,
        None => members != [Address::parse(&[DEFAULT_PEER_URL])],
    };

    let (local, configured) = match &flags.cluster {
        Some(Ok(bootstrap)) => (Some(bootstrap.address()), bootstrap.addresses()),
        Some(Err(error)) if !has_members => return Err(Error::Flags(error.clone())),
        Some(Err(_)) | None => (None, Vec::new()),
    };
    if !has_members && local.is_some() {
        members = configured.clone();
    }
    // The flags also correct a restore command that was copied from another host.
    if let Some(local) = local.filter(|local| members.contains(local)) {
        address = local;
    }

    let fingerprint = fingerprint(store)?;
    let former = seed_file.iter().flat_map(|seed_file| &seed_file.former_members);
    let mut former: Vec<Address> = former.map(|node| Address::parse(&node.peer_urls)).collect();
    let source = seed_file
        .as_ref()
        .map_or_else(|| format!("a backup at revision {revision}"), |file| file.source.clone());
    let source = format!("{source} (fingerprint {fingerprint:016x})");

    let data = if flags.force_new_cluster {
        former.extend(std::mem::replace(&mut members, vec![address.clone()]));
        Data::Forced { cluster: identity.cluster, source }
    } else {
        let assigned = seed_file.is_none().then(|| assigned_ids(disk, data_dir, identity)).transpose()?;
        let is_initial = seed_file.is_some_and(|file| file.is_initial);
        Data::Restored { fingerprint, source, assigned, is_initial }
    };
    Ok(Candidate { address, members, configured, former, data })
}

fn assigned_ids(disk: &dyn Disk, data_dir: &DataDir, identity: &Identity) -> Result<Assigned, Error> {
    let Identity { cluster, member, .. } = *identity;
    let table = incarnations::load(disk, data_dir.path(), cluster, member);
    let table = table.map_err(|source| data_dir.io_error("read INCARNATIONS in", source))?;
    Ok(Assigned { cluster, member, incarnation: table.get(&member.0).copied() })
}

/// Describes a member that is to continue alone, at the peer URLs in its flags if they have any.
fn forced_candidate(
    identity: &Identity,
    flags: &Flags,
    machine: &Machine,
    last: LogPosition,
) -> Result<Candidate, Error> {
    let Identity { cluster, member, .. } = *identity;
    let stored = machine.members();
    let stored_address = match stored.get(member.0) {
        Some(local) => Address::parse(&local.peer_urls),
        None if stored.iter().next().is_none() => address_in(identity),
        None => return Err(Error::Removed(member)),
    };

    let bootstrap = flags.cluster.as_ref().and_then(|cluster| cluster.as_ref().ok());
    let address = bootstrap.map_or(stored_address, Bootstrap::address);
    let configured = bootstrap.map(Bootstrap::addresses).unwrap_or_default();

    let mut former: Vec<Address> = stored.iter().map(|member| Address::parse(&member.peer_urls)).collect();
    if former.is_empty() {
        former.extend(identity.first_members.values().map(|urls| Address::parse(urls)));
    }

    let source = format!(
        "the data of member {member} at term {} and index {}, with --force-new-cluster",
        last.term, last.index
    );
    let data = Data::Forced { cluster, source };
    Ok(Candidate { members: vec![address.clone()], address, configured, former, data })
}

fn address_in(identity: &Identity) -> Address {
    Address::parse(identity.first_members.get(&identity.member.0).map_or(&[][..], Vec::as_slice))
}

/// Hashes a restored store, except for its members. The result is not 0.
fn fingerprint(store: &Store) -> Result<u64, Fatal> {
    let mut hash = Sha1::new();
    let mut add = |bytes: &[u8]| {
        hash.update((bytes.len() as u64).to_be_bytes());
        hash.update(bytes);
    };

    let applied = load::applied(store)?;
    add(&Applied { membership: None, ..applied }.encode_to_vec());

    let snapshot = store.snapshot()?;
    for record in snapshot.records_ahead()? {
        let (id, bytes) = record?;
        add(&id.main.to_be_bytes());
        add(&bytes);
    }
    for pair in snapshot.meta() {
        let (key, value) = pair?;
        if key.first() != Some(&stored::MEMBER) {
            add(&key);
            add(&value);
        }
    }
    Ok(crate::ids::truncate_digest(&hash.finalize()).max(1))
}

/// Returns the position of the last entry in the log or the store.
fn last_position(wal: &Wal, store: &Store) -> Result<LogPosition, Fatal> {
    let applied = load::applied(store)?.position.unwrap_or_default();
    let last = wal.state().last.map(load::to_position).unwrap_or_default();
    Ok(if last.index > applied.index { last } else { applied })
}

/// Returns a position in a new term, after the log and the store. No member has the id 0, so no
/// leader can have written an entry there.
fn next_position(wal: &Wal, store: &Store) -> Result<LogPosition, Fatal> {
    let last = last_position(wal, store)?;
    let vote_term = wal.vote().map_or(0, |vote| vote.term);
    Ok(LogPosition { term: last.term.max(vote_term) + 1, node: 0, index: last.index + 1 })
}
