//! A copy of a data directory in memory, which can be written back with one file damaged.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Flip,
    /// Flips a bit in the first bytes, where headers are.
    FlipEarly,
    Truncate,
    Delete,
}

impl Damage {
    pub const ALL: [Damage; 4] = [Damage::Flip, Damage::FlipEarly, Damage::Truncate, Damage::Delete];
}

#[derive(Default)]
pub struct Image {
    directories: Vec<PathBuf>,
    files: Vec<StoredFile>,
}

#[derive(Clone)]
struct StoredFile {
    /// Relative to the data directory.
    path: PathBuf,
    /// The contents without the zeros at their end, which are most of a journal.
    bytes: Vec<u8>,
    length: u64,
}

impl Image {
    pub fn read(data_dir: &Path) -> Image {
        let mut image = Image::default();
        let mut pending = vec![PathBuf::new()];

        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(data_dir.join(&directory)).unwrap().map(Result::unwrap) {
                let path = directory.join(entry.file_name());
                if entry.path().is_dir() {
                    pending.push(path);
                } else {
                    image.files.push(StoredFile::new(path, fs::read(entry.path()).unwrap()));
                }
            }
            image.directories.push(directory);
        }

        image.files.sort_by(|left, right| left.path.cmp(&right.path));
        image
    }

    /// Returns the paths of the files, with `#` in place of their numbers.
    pub fn kinds(&self) -> BTreeSet<String> {
        self.files.iter().map(StoredFile::kind).collect()
    }

    /// Replaces `data_dir` by the image, with `damage` to a file of this kind. Returns that file and
    /// a description of the change.
    pub fn write_damaged(
        &self,
        data_dir: &Path,
        kind: &str,
        damage: Damage,
        rng: &mut StdRng,
    ) -> (PathBuf, String) {
        fs::remove_dir_all(data_dir).unwrap();
        for directory in &self.directories {
            fs::create_dir(data_dir.join(directory)).unwrap();
        }
        self.files.iter().for_each(|file| file.write(data_dir));

        let mut file = self.files.iter().filter(|file| file.kind() == kind).choose(rng).expect(kind).clone();
        let change = match damage {
            Damage::Flip | Damage::FlipEarly if !file.bytes.is_empty() => {
                let range = if matches!(damage, Damage::Flip) { usize::MAX } else { 48 };
                let offset = rng.random_range(0..file.bytes.len().min(range));
                let bit = rng.random_range(0..8);
                file.bytes[offset] ^= 1 << bit;
                file.write(data_dir);
                format!("with bit {bit} of byte {offset} flipped")
            }
            Damage::Truncate if !file.bytes.is_empty() => {
                // Nothing, the last bytes, or any part remains.
                let used = file.bytes.len();
                let range = [0..1, used.saturating_sub(600)..used, 0..used].into_iter().choose(rng).unwrap();
                file.length = rng.random_range(range) as u64;
                file.write(data_dir);
                format!("truncated from {used} to {} bytes", file.length)
            }
            _ => {
                fs::remove_file(data_dir.join(&file.path)).unwrap();
                "deleted".to_owned()
            }
        };
        (file.path, change)
    }
}

impl StoredFile {
    fn new(path: PathBuf, mut bytes: Vec<u8>) -> StoredFile {
        let length = bytes.len() as u64;
        while bytes.ends_with(&[0; 4096]) {
            bytes.truncate(bytes.len() - 4096);
        }
        if length > 4096 {
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        }
        StoredFile { path, bytes, length }
    }

    /// Keeps the number of a keyspace, because each has other contents.
    fn kind(&self) -> String {
        let mut kind = String::new();
        for character in self.path.to_str().unwrap().chars() {
            if !character.is_ascii_digit() || kind.ends_with("keyspaces/") {
                kind.push(character);
            } else if !kind.ends_with('#') {
                kind.push('#');
            }
        }
        kind
    }

    fn write(&self, data_dir: &Path) {
        let mut file = File::create(data_dir.join(&self.path)).unwrap();
        file.write_all(&self.bytes).unwrap();
        file.set_len(self.length).unwrap();
    }
}
