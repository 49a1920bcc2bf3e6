//! Recovery returns exactly what was acknowledged, or refuses the log. The tests cut it at any
//! place and flip any bit.

use std::assert_matches;

use tenure_disk::{Disk, Loss};

use super::*;

/// A disk whose last batch was written but not synced, with the content that had been acknowledged
/// before it.
struct Interrupted {
    disk: FakeDisk,
    acknowledged: Content,
    complete: Content,
}

/// Interrupts `last` between its write and its sync. `changes` is the number of changes to the disk
/// that succeed. If `last` begins a segment, none has been prepared for it, and preparing one takes
/// the first changes.
fn interrupt(disk: FakeDisk, changes: u64, last: impl Fn(&Wal)) -> Interrupted {
    let wal = open(&disk);
    let acknowledged = content(&wal);

    let uninterrupted = disk.fork();
    last(&open(&uninterrupted));
    let complete = content(&open(&uninterrupted));

    disk.fail_after(changes);
    last(&wal);
    assert!(wal.stop_reason().is_some(), "the last batch was interrupted");
    assert!(disk.unsynced_bytes() > 0, "part of the batch was written");
    Interrupted { disk, acknowledged, complete }
}

impl Interrupted {
    /// Cuts the power with this loss. The log must then hold what was acknowledged, or the whole
    /// last batch too, and must continue to work. Returns whether the batch is there.
    fn check(&self, loss: Loss) -> bool {
        let disk = self.disk.fork();
        disk.cut_power(loss);
        self.check_recovery(&disk, &format!("{loss:?}"))
    }

    fn check_recovery(&self, disk: &FakeDisk, case: &str) -> bool {
        let wal = try_open(disk).unwrap_or_else(|error| panic!("{case}: {error}"));
        let found = content(&wal);
        let has_last_batch = found == self.complete;
        assert!(has_last_batch || found == self.acknowledged, "{case}: {found:?}");

        // The log accepts new entries, and the remains of the torn batch never reappear.
        let next = found.last.map_or(1, |last| last.index + 1);
        append(&wal, 90, next..next + 1, 30).unwrap_or_else(|error| panic!("{case}: {error}"));
        let grown = content(&wal);
        disk.cut_power(Loss::Everything);
        let wal = try_open(disk).unwrap_or_else(|error| panic!("{case}, again: {error}"));
        assert_eq!(content(&wal), grown, "{case}");
        has_last_batch
    }
}

/// Creates a log with a few segments. Some are recycled, so that new sectors overwrite old ones.
fn recycled_disk(entries: u64) -> FakeDisk {
    let disk = FakeDisk::default();
    let wal = open(&disk);
    for index in 1..=entries {
        append(&wal, 1, index..index + 1, 150 + index as usize * 7 % 400).unwrap();
        if index % 8 == 0 {
            wal.purge(id(1, index - 4));
        }
    }
    wal.close();
    disk
}

/// Returns new and recycled disks with different amounts of content. A batch of a few sectors fits
/// into the current segment on some, and opens the next one on others.
fn disks() -> Vec<FakeDisk> {
    [0, 1, 100, 101, 102, 103, 104].map(recycled_disk).into()
}

/// The batch is cut at every byte. After the cut there are zeros or remains of the file's earlier
/// generations. The batch is within a segment or opens one.
#[test]
fn torn_batch_keeps_acknowledged_prefix() {
    let mut opening = std::collections::BTreeSet::new();
    for disk in disks() {
        let wal = open(&disk);
        let next = wal.state().last.map_or(1, |last| last.index + 1);
        drop(wal);
        let interrupted = interrupt(disk, 1, |wal| {
            let _ = append(wal, 4, next..next + 2, 600);
        });

        let bytes = interrupted.disk.unsynced_bytes();
        let cuts = (0..=bytes).rev().step_by(tenure_harness::size(11, 1));
        let whole: Vec<u64> = cuts.filter(|cut| interrupted.check(Loss::After(*cut))).collect();
        assert_eq!(whole, [bytes], "only the complete batch is recovered");
        for seed in 0..tenure_harness::size(10, 100) {
            interrupted.check(Loss::Sectors(seed));
        }

        let disk = interrupted.disk.fork();
        disk.cut_power(Loss::After(bytes - 1));
        opening.extend(open(&disk).recovery().torn.clone().map(|torn| torn.offset == 512));
    }

    assert_eq!(opening.len(), 2, "some batches opened a segment, some did not");
}

/// The file ends within the last batch, at every possible byte. No power cut shortens a prepared file.
#[test]
#[ignore = "takes too long for the default run"]
fn truncated_file_is_refused() {
    for disk in disks() {
        let wal = open(&disk);
        let next = wal.state().last.map_or(1, |last| last.index + 1);
        drop(wal);
        let interrupted = interrupt(disk, 1, |wal| {
            let _ = append(wal, 4, next..next + 2, 600);
        });

        let written = interrupted.disk.fork();
        let before = segment_files(&written);
        let old: Vec<_> = {
            let lost = interrupted.disk.fork();
            lost.cut_power(Loss::Everything);
            before.iter().map(|path| lost.contents(path)).collect()
        };
        written.cut_power(Loss::Nothing);
        let (path, old) = before.iter().zip(old).find(|(path, old)| written.contents(path) != *old).unwrap();
        let new = written.contents(path);
        let first = old.iter().zip(&new).position(|(a, b)| a != b).unwrap();
        let last = old.iter().zip(&new).rposition(|(a, b)| a != b).unwrap();

        for cut in first / 512 * 512..=last {
            let disk = written.fork();
            disk.truncate(path, cut as u64);
            let error = try_open(&disk).err().unwrap().to_string();
            assert!(error.contains(path.to_str().unwrap()), "cut at {cut}: {error}");
        }
    }
}

/// A short batch and a long one that opens a segment are interrupted at every step. Whichever of
/// their pages and sectors reached the disk, everything acknowledged is there.
#[test]
fn lost_pages_affect_only_the_last_batch() {
    let mut interrupted_writes = 0;
    for start in [recycled_disk(0), recycled_disk(100)] {
        let wal = open(&start);
        let next = wal.state().last.map_or(1, |last| last.index + 1);
        drop(wal);

        for changes in 0.. {
            let disk = start.fork();
            let wal = open(&disk);
            disk.fail_after(changes);
            let mut possible = vec![content(&wal)];
            for (indexes, size) in [(next..next + 1, 10), (next + 1..next + 2, 40_000)] {
                let done = append(&wal, 4, indexes, size).is_ok();
                if done {
                    possible.clear();
                }
                possible.push(content(&wal));
            }
            interrupted_writes += u32::from(disk.unsynced_bytes() > 40_000);

            for seed in 0..100 {
                let loss = if seed % 2 == 0 { Loss::Pages(seed) } else { Loss::Sectors(seed) };
                let disk = disk.fork();
                disk.cut_power(loss);
                let wal = try_open(&disk).unwrap();
                assert!(possible.contains(&content(&wal)), "{loss:?} after {changes} changes");
                // The remains of a torn batch do not mix with what is written afterwards.
                let next = wal.state().last.map_or(1, |last| last.index + 1);
                append(&wal, 5, next..next + 1, 10).unwrap();
                let grown = content(&wal);
                assert_eq!(content(&try_open(&disk).unwrap()), grown, "{loss:?} after {changes} changes");
            }
            if wal.stop_reason().is_none() {
                break;
            }
        }
    }

    assert_eq!(
        interrupted_writes, 2,
        "each time the long batch was interrupted between its write and its sync"
    );
}

/// Creates a log that contains everything: segments, several records in a batch, votes,
/// truncations, a purge and a committed hint.
fn log_with_all_record_kinds() -> (FakeDisk, Content) {
    let disk = FakeDisk::default();
    let wal = open(&disk);
    append(&wal, 1, 1..3, 300).unwrap();

    // Requests made in a callback are queued until it returns, and are therefore written as one
    // batch.
    let inner = wal.clone();
    wal.save_vote(vote(2), move |_| {
        inner.append(vec![entry(id(2, 3), 20), entry(id(2, 4), 20)], |_| {});
        inner.truncate_after(Some(3));
        inner.save_vote(vote(3), |_| {});
        inner.append(vec![entry(id(3, 4), 20), entry(id(3, 5), 900)], |_| {});
        inner.save_committed(Some(id(3, 4)));
        inner.purge(id(1, 1));
    });
    append(&wal, 3, 6..8, 500).unwrap();

    let before = content(&wal);
    assert_eq!(before.entries.len(), 6);
    wal.close();
    assert!(segment_files(&disk).len() >= 2);
    (disk, before)
}

/// With any single bit flipped, the log opens with its whole content or not at all. It never opens
/// with less or with other content.
#[test]
fn any_flipped_bit_is_harmless_or_refused() {
    let (disk, before) = log_with_all_record_kinds();
    let mut refused = 0;
    let mut harmless = 0;
    let step = tenure_harness::size(11, 1);

    for path in segment_files(&disk) {
        // This includes 40 bytes that have not been written yet.
        for bit in (0..(written_bytes(&disk, &path) + 40) * 8).step_by(step) {
            disk.flip(&path, bit);
            let copy = disk.fork();
            match try_open(&copy) {
                Ok(wal) => {
                    assert_eq!(content(&wal), before, "{} bit {bit}", path.display());
                    harmless += 1;
                }
                Err(error) => {
                    assert_matches!(error, OpenError::Damaged { .. });
                    assert!(error.to_string().contains(&*path.to_string_lossy()), "{error}");
                    refused += 1;
                }
            }
            disk.flip(&path, bit);
        }
    }

    assert!(refused > 40_000 / step && harmless > 80 / step, "{refused} refused, {harmless} harmless");
}

/// Bits are flipped in recycled files, in new sectors as well as in remains of earlier generations.
#[test]
fn flipped_bits_in_recycled_files_are_harmless_or_refused() {
    let disk = recycled_disk(100);
    let before = content(&open(&disk));
    let mut refused = 0;

    for path in segment_files(&disk) {
        for bit in (0..disk.contents(&path).len() as u64 * 8).step_by(11) {
            disk.flip(&path, bit);
            match try_open(&disk.fork()) {
                Ok(wal) => assert_eq!(content(&wal), before, "{} bit {bit}", path.display()),
                Err(_) => refused += 1,
            }
            disk.flip(&path, bit);
        }
    }

    assert!(refused > 500, "{refused} refused");
}

/// Whole sectors of an acknowledged batch contain garbage or zeros, and later batches follow them.
#[test]
fn damage_in_acknowledged_batches_is_rejected() {
    let disk = FakeDisk::default();
    let options = WalOptions { segment_bytes: 64 << 10, first_segment_bytes: 64 << 10, ..small_options() };
    let reopen = |disk: &FakeDisk| Wal::open(Arc::new(disk.clone()), Path::new(DIR), options.clone());
    let wal = reopen(&disk).unwrap();
    for index in 1..20 {
        append(&wal, 1, index..index + 1, if index % 3 == 0 { 1200 } else { 10 }).unwrap();
    }
    append(&wal, 1, 20..21, 10).unwrap();
    drop(wal);

    let path = &segment_files(&disk)[0];
    let last = written_bytes(&disk, path) / 512 - 1;
    for sector in 0..last {
        let garbage = disk.fork();
        garbage.overwrite(path, sector * 512, &[0xA7; 511]);
        let error = reopen(&garbage).err().unwrap().to_string();
        assert!(error.contains(&format!("damaged at byte {}", sector * 512)), "{error}");
        assert!(error.contains("tenure member replace"), "{error}");

        let zeros = disk.fork();
        zeros.overwrite(path, sector * 512, &[0; 512]);
        assert!(reopen(&zeros).is_err(), "sector {sector}");
        // The sector that would prove the existence of a later batch is damaged too.
        zeros.overwrite(path, (sector + 1) * 512, &[0xA7; 511].repeat(4)[..511]);
        assert!(reopen(&zeros).is_err(), "sector {sector} and the next");
    }

    let lost = disk.fork();
    lost.overwrite(path, (last - 1) * 512, &[0; 512]);
    lost.flip(path, last * 4096 + 77);
    assert!(reopen(&lost).is_err(), "a damaged sector may be of any batch");
}

/// The lost end holds the record of a purge, so the purged segments seem to be missing.
#[test]
fn error_names_a_newest_segment_that_has_lost_its_end() {
    for entries in 8..40 {
        let disk = FakeDisk::default();
        let wal = open(&disk);
        for index in 1..=entries {
            append(&wal, 1, index..index + 1, 400).unwrap();
        }
        wal.purge(id(1, entries - 1));
        save_vote(&wal, 2).unwrap();
        let whole = content(&wal);
        wal.close();

        for path in segment_files(&disk) {
            for length in (0..disk.contents(&path).len() as u64).step_by(512) {
                let copy = disk.fork();
                copy.truncate(&path, length);
                match try_open(&copy) {
                    Ok(wal) => assert_eq!(content(&wal).last, whole.last, "{path:?} at {length}"),
                    Err(error) => {
                        let error = error.to_string();
                        assert!(error.contains(path.to_str().unwrap()), "{path:?} at {length}: {error}");
                    }
                }
            }
        }
    }
}

/// A segment that is missing, or belongs to another log or place, is detected.
#[test]
fn missing_or_foreign_segment_is_rejected() {
    let disk = FakeDisk::default();
    let wal = open(&disk);
    for index in 1..40 {
        append(&wal, 1, index..index + 1, 400).unwrap();
    }
    wal.close();

    let files = segment_files(&disk);
    assert!(files.len() > 4);
    for path in &files[..files.len() - 1] {
        let copy = disk.fork();
        copy.remove(path).unwrap();
        let error = try_open(&copy).err().unwrap().to_string();
        assert!(error.contains(path.to_str().unwrap()) && error.contains("missing"), "{error}");
    }

    let other = FakeDisk::default();
    let wal = open(&other);
    for index in 1..40 {
        append(&wal, 2, index..index + 1, 400).unwrap();
    }
    wal.close();

    let copy = disk.fork();
    copy.overwrite(&files[1], 0, &other.contents(&files[1]));
    assert!(try_open(&copy).is_err());

    let moved = disk.fork();
    moved.overwrite(&files[1], 0, &disk.contents(&files[2]));
    assert!(try_open(&moved).is_err());
}

/// The greatest number in any field of a sector with a correct checksum causes no overflow.
#[test]
fn greatest_numbers_with_valid_checksums_are_harmless_or_refused() {
    const SECTOR: usize = 512;
    // Only the segment that is being written remains, so that nothing precedes its checkpoint.
    let disk = FakeDisk::default();
    let wal = open(&disk);
    append(&wal, 1, 1..4, 400).unwrap();
    append(&wal, 1, 4..7, 400).unwrap();
    wal.purge(id(1, 6));
    wal.close();

    let path = segment_files(&disk).remove(0);
    let number: u32 = path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    assert!(number > 1);
    let original = disk.contents(&path);

    // The first sector holds the checkpoint. Offsets 8 to 15 are the batch's number, which all
    // sectors of the batch repeat.
    let sectors = 2 + usize::from(original[SECTOR + 16]);
    for (damaged, offset) in (1..=2).flat_map(|sector| (8..130).map(move |offset| (sector, offset))) {
        let mut bytes = original[..sectors * SECTOR].to_vec();
        let mut previous: Option<[u8; 4]> = None;
        for (index, sector) in (0_u32..).zip(bytes.as_chunks_mut::<SECTOR>().0).skip(1) {
            if index == damaged || offset == 8 {
                sector[offset..offset + 8].fill(0xff);
            }
            if let Some(previous) = previous {
                sector[4..8].copy_from_slice(&previous);
            }

            let mut hasher = crc32fast::Hasher::new_with_initial(number.wrapping_mul(0x9E37_79B1) ^ index);
            hasher.update(&sector[4..SECTOR - 1]);
            sector[..4].copy_from_slice(previous.insert(hasher.finalize().to_le_bytes()));
        }

        let copy = disk.fork();
        copy.overwrite(&path, 0, &bytes);
        copy.truncate(&path, bytes.len() as u64);
        let error = try_open(&copy).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(!error.contains("checksum"), "{error}");
    }
}

#[test]
fn write_to_a_deleted_file_is_not_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let options = WalOptions { workers: Workers::Caller, ..WalOptions::default() };
    let wal = Wal::open(Arc::new(tenure_disk::Files), dir.path(), options).unwrap();
    let entry = |index| vec![(LogId { term: 1, node: 1, index }, Bytes::from_static(b"entry"))];
    wal.append(entry(1), |done| done.unwrap());

    std::fs::remove_dir_all(dir.path()).unwrap();
    wal.append(entry(2), |done| assert!(done.is_err()));
    let reason = wal.stop_reason().unwrap().to_string();
    assert!(reason.contains(".wal was deleted while in use"), "{reason}");
}
