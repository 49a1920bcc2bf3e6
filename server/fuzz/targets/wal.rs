//! Fuzzes the recovery of the write-ahead log. The input chooses the calls that write a log on a
//! fake disk, and the damage that follows.
//!
//! After plain damage, recovery must fail or return a state that the log once had. After damage
//! with corrected checksums, it must fail or return a log that works.

#![no_main]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use libfuzzer_sys::arbitrary::{Result, Unstructured};
use tenure_disk::wal::{LogId, LogState, OpenError, Vote, Wal, WalOptions, Workers};
use tenure_disk::{Disk, FakeDisk};
use tenure_fuzz::within_memory;

const SECTOR: usize = 512;
const NUMBERS: [u64; 6] = [0, 1, 2, u32::MAX as u64, u64::MAX - 1, u64::MAX];

type Content = (Option<Vote>, LogState, Vec<(LogId, Bytes)>);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let _ = check(&mut Unstructured::new(input));
});

fn open(disk: &FakeDisk) -> std::result::Result<Wal, OpenError> {
    let options = WalOptions {
        segment_bytes: 4 << 10,
        first_segment_bytes: 2 << 10,
        spares_max: 1,
        workers: Workers::Caller,
        ..WalOptions::default()
    };
    Wal::open(Arc::new(disk.clone()), Path::new("/log"), options)
}

fn content(wal: &Wal) -> Content {
    (wal.vote(), wal.state(), wal.read(0..u64::MAX, u64::MAX).unwrap())
}

fn check(input: &mut Unstructured) -> Result<()> {
    let disk = FakeDisk::default();
    let corrects_checksums: bool = input.arbitrary()?;
    let history = write(&disk, input)?;
    if corrects_checksums {
        forge(&disk, input)?;
    } else {
        damage(&disk, input)?;
    }

    let recovered = within_memory(1 << 20, || open(&disk).map(|wal| (content(&wal), wal)));
    let Ok((found, wal)) = recovered else { return Ok(()) };
    assert!(corrects_checksums || history.contains(&found), "the log never had this state: {found:?}");

    // The entries are consecutive, and end with the last one.
    let (_, state, entries) = found;
    assert!(entries.is_sorted_by(|(left, _), (right, _)| left.index + 1 == right.index));
    // A forged checkpoint may contradict itself; recovery does not look for that.
    if !corrects_checksums {
        assert_eq!(entries.last().map(|(id, _)| *id).or(state.last_purged), state.last);
    }

    // The log accepts a write, and keeps it.
    let index = state.last.map_or(0, |id| id.index + 1);
    if index < u64::MAX {
        wal.append(vec![(LogId { term: 99, node: 1, index }, Bytes::from("next"))], std::io::Result::unwrap);
    }
    let written = content(&wal);
    drop(wal);
    assert_eq!(content(&open(&disk).unwrap()), written);
    Ok(())
}

/// Writes a log, and returns its content at the start and after each call.
fn write(disk: &FakeDisk, input: &mut Unstructured) -> Result<Vec<Content>> {
    let mut wal = open(disk).unwrap();
    let mut history = vec![content(&wal)];
    let mut term = 1;

    for _ in 0..input.int_in_range(0..=24)? {
        let last = wal.state().last;
        let next = LogId { term, node: 1, index: last.map_or(0, |id| id.index + 1) };
        let argument: u8 = input.arbitrary()?;
        let earlier = next.index.checked_sub(u64::from(argument % 8));
        match input.int_in_range(0..=7)? {
            0 => {
                term += 1;
                wal.save_vote(Vote { term, node: 1, committed: argument > 127 }, std::io::Result::unwrap);
            }
            1 => wal.truncate_after(earlier),
            2 => wal.purge(earlier.and_then(|index| wal.id(index)).unwrap_or(next)),
            3 => wal.save_committed(last),
            4 => {
                drop(wal);
                wal = open(disk).unwrap();
            }
            _ => {
                let payload = vec![history.len() as u8; 6 * usize::from(argument)];
                wal.append(vec![(next, payload.into())], std::io::Result::unwrap);
            }
        }
        history.push(content(&wal));
    }
    Ok(history)
}

fn segments(disk: &FakeDisk) -> Vec<PathBuf> {
    disk.paths().into_iter().filter(|path| path.extension().is_some_and(|suffix| suffix == "wal")).collect()
}

/// Damages the files as a disk or an operator might.
fn damage(disk: &FakeDisk, input: &mut Unstructured) -> Result<()> {
    for _ in 0..input.int_in_range(0..=4)? {
        let path = input.choose(&segments(disk))?.clone();
        let bytes = disk.contents(&path);
        let offset = input.choose_index(bytes.len())?;
        let sector_start = (offset - offset % SECTOR) as u64;
        match input.int_in_range(0..=4)? {
            0 => disk.flip(&path, 8 * offset as u64 + input.int_in_range(0..=7)?),
            1 => disk.overwrite(&path, sector_start, &[input.arbitrary()?; SECTOR]),
            2 => disk.truncate(&path, offset as u64),
            3 => disk.remove(&path).unwrap(),
            _ => {
                let source = disk.contents(input.choose(&segments(disk))?);
                disk.overwrite(&path, sector_start, input.choose_iter(source.chunks(SECTOR))?);
            }
        }
    }
    Ok(())
}

/// Changes valid sectors, and corrects their checksums and the references to them.
fn forge(disk: &FakeDisk, input: &mut Unstructured) -> Result<()> {
    let mut sectors = Vec::new();
    for path in segments(disk) {
        let number: u32 = path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
        for (index, sector) in (0_u32..).zip(disk.contents(&path).as_chunks::<SECTOR>().0) {
            let seed = if index == 0 { 0 } else { number.wrapping_mul(0x9E37_79B1) ^ index };
            if sector[..4] == checksum(sector, seed) {
                sectors.push((path.clone(), index, seed, sector.to_vec()));
            }
        }
    }
    assert!(sectors.len() >= segments(disk).len(), "the checksum is not that of the log");

    for _ in 0..input.int_in_range(1..=6)? {
        let chosen = input.choose_index(sectors.len())?;
        // Most fields are near the start of a sector.
        let offset = 4 + usize::from(input.arbitrary::<u8>()?);
        let bytes = match input.int_in_range(0..=2)? {
            0 => input.choose(&NUMBERS)?.to_le_bytes().to_vec(),
            1 => input.bytes(1)?.to_vec(),
            _ => input.arbitrary_len::<u8>().and_then(|length| input.bytes(length.min(64)))?.to_vec(),
        };
        let (.., sector) = &mut sectors[chosen];
        sector[offset..offset + bytes.len()].copy_from_slice(&bytes);
    }

    let mut corrected: BTreeMap<Vec<u8>, [u8; 4]> = BTreeMap::new();
    for (path, index, seed, mut sector) in sectors {
        if let Some(previous) = corrected.get(&sector[4..8]) {
            sector[4..8].copy_from_slice(previous);
        }
        let crc = checksum(&sector, seed);
        corrected.insert(sector[..4].to_vec(), crc);
        sector[..4].copy_from_slice(&crc);
        disk.overwrite(&path, u64::from(index) * SECTOR as u64, &sector);
    }
    Ok(())
}

fn checksum(sector: &[u8], seed: u32) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(&sector[4..SECTOR - 1]);
    hasher.finalize().to_le_bytes()
}
