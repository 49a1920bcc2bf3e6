//! Verifies the checksums of the database's tables, and of the files that list them.
//!
//! fjall stores these checksums, but never compares them. It takes a keyspace without the file
//! `current` for an unfinished one and deletes it, and its errors name no file.
//!
//! Like `journal.rs`, **this module reads formats that are private to fjall**. Before upgrading,
//! compare it with `src/version/` in the crate lsm-tree, and run `tests/store/damage.rs`.
//!
//! ```text
//!   version                    "FJL" 3
//!   keyspaces/K/current        number:u64 xxh3(vN):u128 0                (integers are little-endian)
//!   keyspaces/K/vN             an archive of the crate sfa; its section `tables` has
//!                              levels:u8 { runs:u8 { tables:u32 { id:u64 0 xxh3(table):u128 seqno:u64 } } }
//!   keyspaces/K/tables/ID
//! ```

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use xxhash_rust::xxh3::Xxh3Default;

use super::open_error::damaged;

const VERSION: &[u8] = b"FJL\x03";
/// fjall's list of keyspaces, the records and the metadata.
const KEYSPACES: [&str; 3] = ["0", "1", "2"];
const BUFFER_BYTES: usize = 256 << 10;

/// Reads all files of the database in `dir` except its journals. An error names the file.
pub(super) fn verify(dir: &Path) -> io::Result<()> {
    let version = dir.join("version");
    if fs::read(&version).map_err(in_file(&version))? != VERSION {
        return Err(damaged(&version, "has unexpected contents"));
    }

    for keyspace in KEYSPACES.map(|name| dir.join("keyspaces").join(name)) {
        let current = keyspace.join("current");
        let (number, checksum) = read_current(&current).map_err(in_file(&current))?;
        let list = keyspace.join(format!("v{number}"));
        verify_file(&list, checksum, &current)?;

        for (id, checksum) in read_list(&list).map_err(in_file(&list))? {
            verify_file(&keyspace.join("tables").join(id.to_string()), checksum, &list)?;
        }
    }
    Ok(())
}

/// Compares the file at `path` with its `checksum` from the file `source`. Either may be damaged.
fn verify_file(path: &Path, checksum: u128, source: &Path) -> io::Result<()> {
    let problem = match hash_file(path) {
        Ok(found) if found == checksum => return Ok(()),
        Ok(_) => "does not match its checksum in",
        Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing, but is listed in",
        Err(error) => return Err(in_file(path)(error)),
    };
    Err(damaged(path, &format!("{problem} {}", source.display())))
}

fn hash_file(path: &Path) -> io::Result<u128> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let mut hasher = Xxh3Default::new();

    while let bytes @ [_, ..] = reader.fill_buf()? {
        hasher.update(bytes);
        let count = bytes.len();
        reader.consume(count);
    }
    Ok(hasher.digest128())
}

/// Returns the number and the checksum of a keyspace's list of tables.
fn read_current(path: &Path) -> io::Result<(u64, u128)> {
    let mut file = File::open(path)?;
    Ok((u64::from_le_bytes(read_array(&mut file)?), u128::from_le_bytes(read_array(&mut file)?)))
}

/// Returns the id and the checksum of each table in a verified list.
fn read_list(path: &Path) -> io::Result<Vec<(u64, u128)>> {
    let archive = sfa::Reader::new(path).map_err(io::Error::other)?;
    let section = archive.toc().section(b"tables").ok_or(io::ErrorKind::InvalidData)?;
    let mut reader = section.buf_reader(path)?;

    let mut tables = Vec::new();
    let [levels] = read_array(&mut reader)?;
    for _ in 0..levels {
        let [runs] = read_array(&mut reader)?;
        for _ in 0..runs {
            for _ in 0..u32::from_le_bytes(read_array(&mut reader)?) {
                let id = u64::from_le_bytes(read_array(&mut reader)?);
                let [_checksum_type] = read_array(&mut reader)?;
                tables.push((id, u128::from_le_bytes(read_array(&mut reader)?)));
                let _seqno: [u8; 8] = read_array(&mut reader)?;
            }
        }
    }
    Ok(tables)
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}
