//! The incarnations that a member knows of, and the file that stores them.
//!
//! An incarnation is a random number that a member draws when it creates its Raft log. Two
//! incarnations of one member prove that it lost a log.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::path::Path;

use tenure_disk::Disk;

use crate::data_dir::replace_file;
use crate::ids::{ClusterId, MemberId};

pub const FILE: &str = "INCARNATIONS";

/// Incarnations by member id.
pub type Table = BTreeMap<u64, u64>;

/// Formats a table as hexadecimal `member=incarnation;` entries.
pub fn format(table: &Table) -> String {
    let mut text = String::new();
    for (member, incarnation) in table {
        write!(text, "{member:x}={incarnation:x};").expect("writing to a string succeeds");
    }
    text
}

/// Parses the result of [`format()`].
pub fn parse(text: &str) -> Option<Table> {
    let entry = |entry: &str| {
        let (member, incarnation) = entry.strip_suffix(';')?.split_once('=')?;
        Some((u64::from_str_radix(member, 16).ok()?, u64::from_str_radix(incarnation, 16).ok()?))
    };
    text.split_inclusive(';').map(entry).collect()
}

/// Loads the incarnation table from a data directory. Returns an empty table if the file is
/// missing, or was written for another cluster or member id.
pub fn load(disk: &dyn Disk, dir: &Path, cluster: ClusterId, member_id: MemberId) -> io::Result<Table> {
    let file = match disk.open(&dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Table::new()),
        file => file?,
    };
    let mut bytes = vec![0; file.size()? as usize];
    file.read_full_at(&mut bytes, 0)?;

    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
    let text = String::from_utf8_lossy(&bytes);
    let (owner, table) = text.trim_end().split_once('\n').ok_or_else(damaged)?;
    if owner != format!("cluster {cluster} member {member_id}") {
        return Ok(Table::new());
    }
    parse(table).ok_or_else(damaged)
}

/// Replaces the stored table durably and atomically.
pub fn save(
    disk: &dyn Disk,
    dir: &Path,
    cluster: ClusterId,
    member_id: MemberId,
    table: &Table,
) -> io::Result<()> {
    let text = format!("cluster {cluster} member {member_id}\n{}\n", format(table));
    replace_file(disk, dir, FILE, text.as_bytes())
}
