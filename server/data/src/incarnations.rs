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
const DAMAGED: &str = "the file is damaged, so replace this member (tenure member replace), or delete the file \
                       if it is the only member";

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

    let damaged = || io::Error::new(io::ErrorKind::InvalidData, DAMAGED);
    let text = String::from_utf8_lossy(&bytes);
    let (owner, entries) =
        text.strip_suffix('\n').and_then(|text| text.split_once('\n')).ok_or_else(damaged)?;
    let table = parse(entries).ok_or_else(damaged)?;

    let has_checksum = entries.contains('+');
    if has_checksum && text != format_file(owner, &table) {
        return Err(damaged());
    }
    Ok(if owner == format!("cluster {cluster} member {member_id}") { table } else { Table::new() })
}

/// Formats the file with a checksum, because a wrong incarnation would stop a healthy member. Earlier
/// versions read `ID=+CHECKSUM;` as an incarnation, which the next entry replaces.
fn format_file(owner: &str, table: &Table) -> String {
    let entries = format(table);
    let checksum = crc32c::crc32c(format!("{owner}{entries}").as_bytes());
    let first = table.keys().next().map(|id| format!("{id:x}=+{checksum:x};")).unwrap_or_default();
    format!("{owner}\n{first}{entries}\n")
}

/// Replaces the stored table durably and atomically.
pub fn save(
    disk: &dyn Disk,
    dir: &Path,
    cluster: ClusterId,
    member_id: MemberId,
    table: &Table,
) -> io::Result<()> {
    let text = format_file(&format!("cluster {cluster} member {member_id}"), table);
    replace_file(disk, dir, FILE, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use tenure_disk::Files;

    use super::*;

    #[test]
    fn flipped_bit_changes_no_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let table = Table::from([(0xa1, 0x1234), (0xa2, 0x5678)]);
        let load = || load(&Files, dir.path(), ClusterId(7), MemberId(0xa1));
        save(&Files, dir.path(), ClusterId(7), MemberId(0xa1), &table).unwrap();
        assert_eq!(load().unwrap(), table);

        let valid = std::fs::read(dir.path().join(FILE)).unwrap();
        for bit in 0..valid.len() * 8 {
            let mut bytes = valid.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(dir.path().join(FILE), bytes).unwrap();

            match load() {
                Ok(loaded) => assert_eq!(loaded, table, "bit {bit}"),
                Err(error) => assert_eq!(error.to_string(), DAMAGED),
            }
        }
    }
}
