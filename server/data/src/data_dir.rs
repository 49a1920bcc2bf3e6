//! The member's data directory. One process at a time holds it, and a file identifies the member
//! that owns it. A directory of another program, cluster or format is refused before anything in it
//! is changed. The server decides on a new member's identity.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crc32c::crc32c;
use prost::Message;
use tenure_disk::{DirLock, Disk};
use tenure_proto::internal::StoredMember;

use crate::ids::{ClusterId, MemberId};

/// The directory of the log, unless it is placed elsewhere.
pub const LOG_DIR: &str = "wal";
pub const IDENTITY: &str = "IDENTITY";
/// File that exists while a restore fills the directory.
const UNFINISHED: &str = "RESTORING";
/// Subdirectory by which an etcd data directory is recognized.
const ETCD_SUBDIR: &str = "member";
/// Name of the packages' data directory. Earlier versions of `tenure secure` used its parent.
const PACKAGED_NAME: &str = "data";
const FORMAT: u32 = 1;
/// Begins the line of IDENTITY with the checksum of all others. Earlier versions read it as a URL of
/// the first member, which the next line replaces.
const CHECKSUM_PREFIX: &str = "crc32c:";
/// Begins a file with a message: field 15, with the checksum of the rest. Earlier versions skip it.
const CHECKSUM_TAG: u8 = 0x7d;
/// Default of `--initial-cluster-token`.
pub const DEFAULT_TOKEN: &str = "etcd-cluster";

/// An empty file that records a fact for later starts.
#[derive(Clone, Copy, Debug)]
pub enum Marker {
    /// `--force-new-cluster` has taken effect and was given at every start since.
    Forced,
    /// A restore has left the choice of the revision to the first start.
    Restored,
    /// Version 0.2.0 has started on a restore, but has not raised the revision yet.
    RaiseAfterRestore,
    /// Version 0.2.0 has started with `--force-new-cluster`, but has not raised the revision yet.
    RaiseAfterForce,
    /// The directory was started while its member already ran elsewhere.
    Copied,
    /// A recovered cluster has told this member to stop.
    Replaced,
    /// A leader has shown that the log lacks entries that this member had acknowledged.
    Outdated,
}

impl Marker {
    fn file_name(self) -> &'static str {
        match self {
            Marker::Forced => "FORCED-NEW-CLUSTER",
            Marker::Restored => "RESTORED",
            Marker::RaiseAfterRestore => "RAISE-AFTER-RESTORE",
            Marker::RaiseAfterForce => "RAISE-AFTER-FORCE",
            Marker::Copied => "COPIED",
            Marker::Replaced => "REPLACED",
            Marker::Outdated => "OUTDATED",
        }
    }
}

/// Identity of the member that owns the directory. It is written before the member takes part in
/// Raft. Only a recovery replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// The cluster's token: the value of `--initial-cluster-token` when it was founded.
    pub token: String,
    pub origin: Origin,
    /// Peer URLs of the cluster's members when this one was created, itself included. Stored so
    /// that an interrupted first start can be repeated even if the flags have changed.
    pub first_members: BTreeMap<u64, Vec<String>>,
}

/// Way in which the member entered its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// One of the first members. Its log begins with the membership of the new cluster.
    Founded,
    /// Added later, or part of a recovered cluster. It never writes a founding entry itself.
    Joined,
}

impl Identity {
    /// Returns the first members, with only their ids and peer URLs set.
    pub fn first_member_list(&self) -> Vec<StoredMember> {
        let members = self.first_members.clone().into_iter();
        members.map(|(id, peer_urls)| StoredMember { id, peer_urls, ..StoredMember::default() }).collect()
    }

    /// Returns whether a token from the command line is compatible with this cluster.
    pub fn accepts(&self, token: &str) -> bool {
        token_matches(token, &self.token)
    }
}

/// Returns whether `given`, the value of `--initial-cluster-token`, matches the cluster's `token`.
/// The flag's default value matches any token.
pub fn token_matches(given: &str, token: &str) -> bool {
    given == DEFAULT_TOKEN || given == token
}

/// The data directory of a stopped member. It is locked so that the member cannot be started
/// meanwhile. Nothing in it is changed.
pub struct StoppedMember {
    pub identity: Identity,
    _lock: std::fs::File,
}

impl StoppedMember {
    /// Locks a stopped member's data directory and reads its identity.
    ///
    /// # Errors
    /// The directory is in use, or is not a data directory.
    pub fn lock(path: &Path) -> Result<StoppedMember, Error> {
        let Some(identity) = read_identity(path)? else { return Err(Error::NoMember(path.to_owned())) };
        let io_error = |attempt| move |source| Error::Io { attempt, path: path.to_owned(), source };

        // A file opened for reading suffices for the lock, so data can also be saved from a disk
        // that is mounted read-only.
        let lock = std::fs::File::open(path.join("LOCK")).map_err(io_error("lock data directory"))?;
        match lock.try_lock() {
            Ok(()) => Ok(StoppedMember { identity, _lock: lock }),
            Err(std::fs::TryLockError::WouldBlock) => Err(Error::InUse(path.to_owned())),
            Err(std::fs::TryLockError::Error(source)) => Err(io_error("lock data directory")(source)),
        }
    }
}

/// Reads the member identity from a data directory. Returns `None` if the directory is unused.
/// Fails if it holds etcd's data or an unfinished restore.
pub fn read_identity(path: &Path) -> Result<Option<Identity>, Error> {
    if path.join(ETCD_SUBDIR).is_dir() {
        return Err(Error::Etcd(path.to_owned()));
    }
    if path.join(UNFINISHED).exists() {
        return Err(Error::Unfinished(path.to_owned()));
    }

    match std::fs::read_to_string(path.join(IDENTITY)) {
        Ok(text) => Ok(Some(parse_identity(&path.join(IDENTITY), &text)?)),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) if source.kind() == io::ErrorKind::InvalidData => {
            Err(Error::Damaged(path.join(IDENTITY)))
        }
        Err(source) => Err(Error::Io { attempt: "read the identity in", path: path.to_owned(), source }),
    }
}

/// A data directory that this process has locked.
pub struct DataDir {
    path: PathBuf,
    /// `None` if no member has used the directory yet.
    identity: Option<Identity>,
    _lock: DirLock,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {attempt} {}: {source}; {}", absolute(path).display(), io_remedy(path, source))]
    Io { attempt: &'static str, path: PathBuf, source: io::Error },
    #[error("data directory {} is in use by another process; stop that process, or choose another --data-dir", .0.display())]
    InUse(PathBuf),
    #[error(
        "data directory {} belongs to etcd, whose files Tenure cannot read; to keep etcd's data, start with \
         an empty --data-dir and run `tenure migrate --from-snapshot {}`; to recover from a Tenure backup, \
         run `tenure snapshot restore FILE --data-dir NEW_DIR`",
        .0.display(),
        .0.join("member/snap/db").display()
    )]
    Etcd(PathBuf),
    #[error("{} has format {found}, but this version supports format {FORMAT}; start the version that wrote it", path.display())]
    Format { path: PathBuf, found: String },
    #[error(
        "the file {} is damaged or missing; restore it, or replace the member (tenure member replace) and \
         start it with an empty --data-dir; if it is the only one, restore a backup",
        .0.display()
    )]
    Damaged(PathBuf),
    #[error("data directory {} contains an unfinished restore; empty it and restore again", .0.display())]
    Unfinished(PathBuf),
    #[error("{path} is not empty (it contains {found}); restore into an empty or new directory", path = path.display())]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "{} has no data, but {} is a member's data directory; pass that as --data-dir, or move it elsewhere \
         if its data is no longer needed",
        path.display(),
        found.display()
    )]
    Misplaced { path: PathBuf, found: PathBuf },
    #[error(
        "{} contains the Raft log of an earlier member or another one: {found}, not {expected}; check --wal-dir and \
         its mount, or move that log aside if the member was restored or replaced",
        dir.display()
    )]
    ForeignLog { dir: PathBuf, found: String, expected: String },
    #[error("{} is not a member's data directory: the file IDENTITY is missing; check the path", .0.display())]
    NoMember(PathBuf),
    #[error(
"data directory {} belongs to another cluster: it was created with --initial-cluster-token {found:?}, \
         not {requested:?}; choose another --data-dir, or pass the original token",
        path.display()
    )]
    AnotherCluster { path: PathBuf, found: String, requested: String },
}

/// Resolves `path` against the working directory, which the reader of a service's log may not know.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the remedy for an I/O error. If an existing directory denies access, the cause may be a
/// file in it that another user created.
fn io_remedy(path: &Path, error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied && path.is_dir() {
        "the directory and all files in it must belong to the user that runs this process: run it as \
         their owner, or change the owner with `chown -R`"
    } else {
        "check the path and its permissions"
    }
}

impl DataDir {
    /// Creates the directory if necessary, locks it and reads its identity.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<DataDir, Error> {
        let io_error = |attempt| move |source| Error::Io { attempt, path: path.to_owned(), source };
        // Checked before locking, so that no lock file is left in etcd's directory.
        if path.join(ETCD_SUBDIR).is_dir() {
            return Err(Error::Etcd(path.to_owned()));
        }
        check_not_misplaced(path)?;

        disk.create_dir(path).map_err(io_error("create data directory"))?;
        let lock = disk.lock(path).map_err(|source| match source.kind() {
            io::ErrorKind::ResourceBusy => Error::InUse(path.to_owned()),
            _ => io_error("lock data directory")(source),
        })?;

        let identity = read_identity(path)?;
        Ok(DataDir { path: path.to_owned(), identity, _lock: lock })
    }

    /// Locks a directory that is empty or does not exist yet, and durably marks it as unfinished.
    /// No member can start on it until [`DataDir::finish_restore`] has removed the marker.
    pub fn for_restore(disk: &dyn Disk, path: &Path) -> Result<DataDir, Error> {
        check_empty(path)?;
        let data_dir = DataDir::open(disk, path)?;

        let marked = disk.create(&path.join(UNFINISHED)).and_then(|marker| marker.sync_data());
        let synced = marked.and_then(|()| disk.sync_dir(path));
        synced.map_err(|source| data_dir.io_error("create the restore marker in", source))?;
        Ok(data_dir)
    }

    /// Removes the marker of an unfinished restore, so that a member can start on the directory.
    pub fn finish_restore(&self, disk: &dyn Disk) -> Result<(), Error> {
        let unmarked = disk.remove(&self.path.join(UNFINISHED));
        unmarked
            .and_then(|()| disk.sync_dir(&self.path))
            .map_err(|source| self.io_error("remove the restore marker from", source))
    }

    /// Returns the identity that the directory had when it was opened, or `None` if it was new.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Fails if `token`, the value of `--initial-cluster-token`, is that of another cluster.
    pub fn check_token(&self, identity: &Identity, token: &str) -> Result<(), Error> {
        if identity.accepts(token) {
            return Ok(());
        }

        let found = identity.token.clone();
        Err(Error::AnotherCluster { path: self.path.clone(), found, requested: token.to_owned() })
    }

    /// Returns whether the directory had an identity when it was opened.
    pub fn was_claimed(&self) -> bool {
        self.identity.is_some()
    }

    /// Returns the error for a directory that has data, but no identity.
    pub fn missing_identity(&self) -> Error {
        Error::Damaged(self.path.join(IDENTITY))
    }

    /// Durably writes the identity, unless the file is up to date.
    pub fn claim(&self, disk: &dyn Disk, identity: &Identity) -> Result<(), Error> {
        let text = format_identity(identity);
        if std::fs::read_to_string(self.path.join(IDENTITY)).is_ok_and(|stored| stored == text) {
            return Ok(());
        }

        let written = replace_file(disk, &self.path, IDENTITY, text.as_bytes());
        written.map_err(|source| self.io_error("write the identity in", source))
    }

    pub fn has_marker(&self, marker: Marker) -> bool {
        self.marker_path(marker).exists()
    }

    pub fn marker_path(&self, marker: Marker) -> PathBuf {
        self.path.join(marker.file_name())
    }

    /// Durably creates a marker, unless it exists.
    pub fn create_marker(&self, disk: &dyn Disk, marker: Marker) -> Result<(), Error> {
        self.set_marker(disk, marker, true)
    }

    /// Durably removes a marker, if it exists.
    pub fn remove_marker(&self, disk: &dyn Disk, marker: Marker) -> Result<(), Error> {
        self.set_marker(disk, marker, false)
    }

    /// Durably creates a marker if `present` is true, and removes it otherwise.
    pub fn set_marker(&self, disk: &dyn Disk, marker: Marker, present: bool) -> Result<(), Error> {
        if !present {
            return self.remove_file(disk, marker.file_name());
        }
        if self.has_marker(marker) {
            return Ok(());
        }

        let path = self.marker_path(marker);
        let created = disk.create(&path).and_then(|_| disk.sync_dir(&self.path));
        created.map_err(|source| Error::Io { attempt: "create", path, source })
    }

    /// Replaces the file `name` durably and atomically.
    pub(crate) fn write_message(
        &self,
        disk: &dyn Disk,
        name: &str,
        message: &impl Message,
    ) -> Result<(), Error> {
        let message = message.encode_to_vec();
        let content = [&[CHECKSUM_TAG][..], &crc32c(&message).to_le_bytes(), &message].concat();
        let written = replace_file(disk, &self.path, name, &content);
        written.map_err(|source| Error::Io { attempt: "write", path: self.path.join(name), source })
    }

    /// Durably removes the file `name`, if it exists.
    pub(crate) fn remove_file(&self, disk: &dyn Disk, name: &str) -> Result<(), Error> {
        let path = self.path.join(name);
        if !path.exists() {
            return Ok(());
        }

        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(&self.path));
        removed.map_err(|source| Error::Io { attempt: "remove", path, source })
    }

    pub(crate) fn rename_file(&self, disk: &dyn Disk, from: &str, to: &str) -> Result<(), Error> {
        let path = self.path.join(from);
        let renamed = disk.rename(&path, &self.path.join(to)).and_then(|()| disk.sync_dir(&self.path));
        renamed.map_err(|source| Error::Io { attempt: "rename", path, source })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn io_error(&self, attempt: &'static str, source: io::Error) -> Error {
        Error::Io { attempt, path: self.path.clone(), source }
    }

    pub fn state_dir(&self) -> PathBuf {
        self.path.join("state")
    }

    pub fn log_dir(&self) -> PathBuf {
        self.path.join(LOG_DIR)
    }
}

/// Refuses an unused directory that is one level above or below a member's data, so that a wrong
/// path does not start an empty member.
fn check_not_misplaced(path: &Path) -> Result<(), Error> {
    let is_used = |dir: &Path| dir.join(IDENTITY).exists();
    let parent = path.parent().filter(|_| path.ends_with(PACKAGED_NAME)).map(Path::to_owned);

    match [Some(path.join(PACKAGED_NAME)), parent].into_iter().flatten().find(|dir| is_used(dir)) {
        Some(found) if !is_used(path) => {
            Err(Error::Misplaced { path: absolute(path), found: absolute(&found) })
        }
        _ => Ok(()),
    }
}

/// Decodes the file `name` in `dir`. Returns `None` if it does not exist.
pub(crate) fn read_message<M: Message + Default>(dir: &Path, name: &str) -> Result<Option<M>, Error> {
    let path = dir.join(name);
    match std::fs::read(&path) {
        Ok(bytes) => decode_message(&bytes).map(Some).ok_or(Error::Damaged(path)),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { attempt: "read", path, source }),
    }
}

fn decode_message<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    let (tag, rest) = bytes.split_first()?;
    if *tag != CHECKSUM_TAG {
        return M::decode(bytes).ok();
    }

    let (checksum, message) = rest.split_first_chunk()?;
    M::decode(message).ok().filter(|_| u32::from_le_bytes(*checksum) == crc32c(message))
}

/// Replaces a file in `dir` durably and atomically.
pub(crate) fn replace_file(disk: &dyn Disk, dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let file = disk.create(&temporary)?;
    file.write_all_at(content, 0)?;
    file.sync_data()?;

    disk.rename(&temporary, &dir.join(name))?;
    disk.sync_dir(dir)
}

fn format_identity(identity: &Identity) -> String {
    let Identity { cluster, member, token, origin, first_members } = identity;
    let origin = match origin {
        Origin::Founded => "founded",
        Origin::Joined => "joined",
    };

    let head =
        format!("tenure {FORMAT}\ncluster {cluster}\nmember {member}\ntoken {token}\norigin {origin}\n");
    let mut members = String::new();
    for (id, peer_urls) in first_members {
        members += &format!("with {id:x} {}\n", peer_urls.join(","));
    }

    let checksum = crc32c(format!("{head}{members}").as_bytes());
    let first = first_members.keys().next().unwrap_or(&member.0);
    format!("{head}with {first:x} {CHECKSUM_PREFIX}{checksum:08x}\n{members}")
}

/// Entries that file systems keep in a volume's root: that of ext4, and snapshots of NetApp and
/// others.
pub const FOREIGN_ENTRIES: [&str; 3] = ["lost+found", ".snapshot", ".snapshots"];

/// Checks that the target directory of a restore is empty or does not exist. Entries such as
/// `lost+found` are ignored.
pub fn check_empty(path: &Path) -> Result<(), Error> {
    let io_error = |source| Error::Io { attempt: "list", path: path.to_owned(), source };
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(source) if source.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(io_error(source)),
    };

    for entry in entries {
        let name = entry.map_err(io_error)?.file_name();
        // A member that was refused at its first start has left its lock file.
        if name != "LOCK" && !FOREIGN_ENTRIES.iter().any(|foreign| name == *foreign) {
            return Err(Error::NotEmpty {
                path: path.to_owned(),
                found: name.to_string_lossy().escape_debug().to_string(),
            });
        }
    }
    Ok(())
}

/// Parses the output of [`format_identity`]. `path` is used only in errors.
fn parse_identity(path: &Path, text: &str) -> Result<Identity, Error> {
    let damaged = || Error::Damaged(path.to_owned());
    let mut lines = text.lines();
    let mut next_field = |name: &str| {
        let (found, value) = lines.next()?.split_once(' ')?;
        (found == name).then(|| value.to_owned())
    };

    let format = next_field("tenure").ok_or_else(damaged)?;
    let has_checksum = text.lines().any(|line| line.starts_with("with ") && line.contains(CHECKSUM_PREFIX));
    if format != FORMAT.to_string() {
        // The checksum shows whether the number is all that differs from a file of this format.
        let repaired = text.replacen(&format, &FORMAT.to_string(), 1);
        let is_damaged =
            format.parse::<u32>().is_err() || (has_checksum && parse_identity(path, &repaired).is_ok());
        return Err(if is_damaged {
            damaged()
        } else {
            Error::Format { path: path.to_owned(), found: format }
        });
    }

    let mut next_id =
        |name: &str| next_field(name).and_then(|hex| u64::from_str_radix(&hex, 16).ok()).ok_or_else(damaged);
    let cluster = ClusterId(next_id("cluster")?);
    let member = MemberId(next_id("member")?);
    let token = next_field("token").ok_or_else(damaged)?;
    let origin = match next_field("origin").as_deref() {
        Some("founded") => Origin::Founded,
        Some("joined") => Origin::Joined,
        _ => return Err(damaged()),
    };
    let first_members = lines.map(parse_member).collect::<Option<_>>().ok_or_else(damaged)?;

    let identity = Identity { cluster, member, token, origin, first_members };
    let is_whole = text.ends_with('\n') && !identity.first_members.is_empty();
    let is_intact = is_whole && (!has_checksum || text == format_identity(&identity));
    if is_intact { Ok(identity) } else { Err(damaged()) }
}

/// Parses a member line of the identity file: `with HEX_ID URL,URL,...`.
fn parse_member(line: &str) -> Option<(u64, Vec<String>)> {
    let (id, peer_urls) = line.strip_prefix("with ")?.split_once(' ')?;
    let peer_urls = peer_urls.split(',').map(str::to_owned).collect();
    Some((u64::from_str_radix(id, 16).ok()?, peer_urls))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tenure_disk::Files;

    use super::*;

    fn identity(origin: Origin) -> Identity {
        let urls = |port| vec![format!("http://10.0.0.1:{port}"), format!("http://[::1]:{port}")];
        Identity {
            cluster: ClusterId(0xc1),
            member: MemberId(2),
            token: "a token, with words".to_owned(),
            origin,
            first_members: BTreeMap::from([(2, urls(1)), (u64::MAX, urls(2))]),
        }
    }

    #[test]
    fn identity_survives_reopening() {
        for origin in [Origin::Founded, Origin::Joined] {
            let temp_dir = tempfile::tempdir().unwrap();
            let path = temp_dir.path().join("data");
            let dir = DataDir::open(&Files, &path).unwrap();
            assert_eq!(dir.identity(), None);

            dir.claim(&Files, &identity(origin)).unwrap();
            drop(dir);

            let reopened = DataDir::open(&Files, &path).unwrap();
            assert_eq!(reopened.identity(), Some(&identity(origin)));
            assert!(reopened.check_token(&identity(origin), "etcd-cluster").is_ok());
            assert_matches!(
                reopened.check_token(&identity(origin), "another"),
                Err(Error::AnotherCluster { .. })
            );
        }
    }

    #[test]
    fn root_of_new_volume_counts_as_empty() {
        let volume = tempfile::tempdir().unwrap();
        std::fs::create_dir(volume.path().join("lost+found")).unwrap();
        std::fs::write(volume.path().join("LOCK"), "").unwrap();
        check_empty(volume.path()).unwrap();
        check_empty(&volume.path().join("missing")).unwrap();

        std::fs::write(volume.path().join("precious"), "").unwrap();
        let error = check_empty(volume.path()).unwrap_err().to_string();
        assert!(error.contains("it contains precious"), "{error}");
    }

    #[test]
    fn stopped_member_lock_excludes_running_member() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("data");
        assert!(matches!(StoppedMember::lock(&path), Err(Error::NoMember(_))));
        assert!(!path.exists());

        let running = DataDir::open(&Files, &path).unwrap();
        running.claim(&Files, &identity(Origin::Joined)).unwrap();
        assert!(matches!(StoppedMember::lock(&path), Err(Error::InUse(_))));

        drop(running);
        let stopped = StoppedMember::lock(&path).unwrap();
        assert_eq!(stopped.identity, identity(Origin::Joined));
        assert!(matches!(DataDir::open(&Files, &path), Err(Error::InUse(_))));
    }

    #[test]
    fn unused_directory_next_to_a_members_data_is_refused() {
        for (used, unused) in [("tenure", "tenure/data"), ("tenure/data", "tenure")] {
            let home = tempfile::tempdir().unwrap();
            let used = home.path().join(used);
            DataDir::open(&Files, &used).unwrap().claim(&Files, &identity(Origin::Joined)).unwrap();

            let refused = DataDir::open(&Files, &home.path().join(unused));
            assert!(matches!(refused, Err(Error::Misplaced { found, .. }) if found == used));
            assert!(DataDir::open(&Files, &used).is_ok());
        }
    }

    #[test]
    fn malformed_identity_is_rejected() {
        let valid = format_identity(&identity(Origin::Joined));
        let path = Path::new("IDENTITY");
        assert!(parse_identity(path, &valid).is_ok());

        for length in 0..valid.len() {
            assert!(parse_identity(path, &valid[..length]).is_err(), "{:?}", &valid[..length]);
        }
        for bit in 0..valid.len() * 8 {
            let mut bytes = valid.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let text = String::from_utf8_lossy(&bytes);
            match parse_identity(path, &text) {
                Ok(parsed) => assert_eq!(parsed, identity(Origin::Joined), "{text}"),
                Err(error) => assert_matches!(error, Error::Damaged(_), "{text}: {error}"),
            }
        }
        assert!(parse_identity(path, &valid.replace("joined", "guessed")).is_err());
        assert!(parse_identity(path, &(valid + "something else\n")).is_err());
    }

    #[test]
    fn permission_error_names_absolute_path_and_remedy() {
        let denied = |path: &Path| {
            let source = io::Error::from(io::ErrorKind::PermissionDenied);
            Error::Io { attempt: "use", path: path.to_owned(), source }.to_string()
        };

        let missing = denied(Path::new("missing.etcd"));
        assert!(missing.starts_with("cannot use /") && missing.contains("check the path"), "{missing}");

        let temp_dir = tempfile::tempdir().unwrap();
        let existing = denied(temp_dir.path());
        assert!(existing.contains("chown -R"), "{existing}");
    }
}
