//! Disk failures. The log stops, reports the failure to all callers, and loses nothing that it has
//! acknowledged.

use tenure_disk::wal::{Observer, WalEvent};
use tenure_disk::{Disk, Loss};

use super::*;

/// Once the disk is full, all further writes are refused. After a restart with free space,
/// everything acknowledged is there.
#[test]
fn full_disk_stops_the_log_without_loss() {
    let disk = FakeDisk::default();
    let wal = open(&disk);
    disk.limit_space(Some(20 << 10));

    let mut index = 1;
    let error = loop {
        match append(&wal, 1, index..index + 1, 400) {
            Ok(()) => index += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert!(error.to_string().contains("could not prepare log segment"), "{error}");
    assert!(index > 20);

    let after = save_vote(&wal, 9).unwrap_err();
    assert_eq!((after.kind(), Some(after.to_string())), (io::ErrorKind::StorageFull, wal.stop_reason()));
    assert_eq!(wal.vote(), None);
    drop(wal);

    disk.cut_power(Loss::Everything);
    let wal = open(&disk);
    assert_eq!(wal.state().last, Some(id(1, index - 1)));
    append(&wal, 1, index..index + 9, 400).unwrap();
}

/// A log that cannot create a segment does not start, and the error tells what to check.
#[test]
fn new_log_fails_to_open_without_space() {
    let disk = FakeDisk::default();
    disk.limit_space(Some(100));
    let error = try_open(&disk).err().unwrap().to_string();
    assert!(error.contains("could not prepare a log segment in /data/log"), "{error}");

    disk.limit_space(None);
    append(&open(&disk), 1, 1..2, 10).unwrap();
}

/// A failure to prepare a segment in advance is not fatal. Once there is space, the segment is
/// prepared when it is needed.
#[test]
fn failed_segment_preparation_is_not_fatal() {
    let warnings = Arc::new(Mutex::new(Vec::new()));
    let recorded = warnings.clone();
    let observer = Observer::new(move |event| {
        if let WalEvent::Warning(text) = event {
            recorded.lock().push(text.to_owned());
        }
    });
    let disk = FakeDisk::default();
    let wal = Wal::open(Arc::new(disk.clone()), Path::new(DIR), WalOptions { observer, ..small_options() })
        .unwrap();

    disk.limit_space(Some(1 << 10));
    append(&wal, 1, 1..2, 800).unwrap();
    assert_eq!(warnings.lock().len(), 1, "{warnings:?}");

    disk.limit_space(None);
    append(&wal, 1, 2..20, 800).unwrap();
    assert_eq!(wal.stop_reason(), None);
}

/// Writes that accept only a few bytes at a time are continued. One that fails half-way leaves a
/// torn batch.
#[test]
fn short_writes_are_completed() {
    let disk = FakeDisk::default();
    disk.limit_writes(Some(100));
    let wal = open(&disk);
    append(&wal, 1, 1..4, 700).unwrap();

    disk.fail_after(10);
    assert!(append(&wal, 1, 4..6, 700).is_err());
    assert!(disk.unsynced_bytes() == 1000);

    disk.end_faults();
    let wal = open(&disk);
    assert_eq!(wal.state().last, Some(id(1, 3)));
    let torn = wal.recovery().torn.clone().unwrap();
    assert_eq!(torn.bytes, 512, "of two sectors one was whole");
    append(&wal, 2, 4..6, 700).unwrap();
}

/// After a failed sync, all waiting callers get an error, nothing is retried, and no success is
/// reported.
#[test]
fn failed_sync_stops_the_log() {
    let disk = FakeDisk::default();
    let wal = open(&disk);
    append(&wal, 1, 1..2, 10).unwrap();

    let results = Arc::new(Mutex::new(Vec::new()));
    let handle = wal.clone();
    let failing = disk.clone();
    let recorded = results.clone();
    wal.save_vote(vote(1), move |first| {
        assert!(first.is_ok());
        failing.fail_sync_after(0);
        for index in 2..5 {
            let recorded = recorded.clone();
            let done = move |outcome: io::Result<()>| recorded.lock().push((index, outcome.is_ok()));
            handle.append(vec![entry(id(1, index), 10)], done);
        }
    });
    assert_eq!(*results.lock(), [(2, false), (3, false), (4, false)]);

    let syncs = disk.syncs();
    assert!(append(&wal, 1, 5..6, 10).is_err() && save_vote(&wal, 2).is_err());
    wal.truncate_after(None);
    wal.purge(id(1, 1));
    assert!(wal.stop_reason().unwrap().contains("restart this member"));
    wal.close();
    assert_eq!(disk.syncs(), syncs, "a failed sync is never repeated");
}

/// After a failed sync, a restart may read data that is only in the page cache. Everything that it
/// recovers must survive a power cut.
#[test]
fn recovery_after_failed_sync_makes_data_durable() {
    for size in [10, 1500, 20_000] {
        let disk = FakeDisk::default();
        let wal = open(&disk);
        append(&wal, 1, 1..2, 10).unwrap();
        disk.fail_sync_after(0);
        assert!(append(&wal, 1, 2..3, size).is_err() || size > 1500);
        drop(wal);
        disk.end_faults();

        let found = content(&open(&disk));
        disk.cut_power(Loss::Everything);
        assert_eq!(content(&open(&disk)), found, "payload of {size}");
    }
}

/// Segment files are recycled through all their generations and then replaced. The log survives a
/// power cut at every step.
#[test]
fn recycled_files_never_yield_old_entries() {
    let disk = FakeDisk::default();
    let mut wal = open(&disk);
    let mut fresh = 0;
    let mut seen = std::collections::BTreeSet::new();

    for index in 1..1500 {
        append(&wal, index / 100, index..index + 1, (index as usize * 37) % 700).unwrap();
        wal.purge(id(index / 100, index.saturating_sub(3)));
        for path in segment_files(&disk) {
            // This byte of the header is the number of the file's generation, which is 0 in a new
            // file.
            fresh += u32::from(seen.insert(path.clone()) && disk.contents(&path)[20 + 20] == 0);
        }

        if index % 7 == 0 {
            let before = content(&wal);
            assert_eq!(before.entries.len(), 3);
            disk.cut_power(Loss::Pages(index));
            wal = open(&disk);
            assert_eq!(content(&wal), before);
        }
        assert!(segment_files(&disk).len() <= 5, "purged files are removed");
    }

    let all = seen.len();
    let fresh = fresh as usize;
    assert!(all > 100 && fresh < all, "of {all} segments {fresh} were new files");
}

/// A process may die at any step while it begins a new segment. The next process can rely on the
/// log, and so it survives a later power cut.
#[test]
fn half_prepared_segment_is_synced_before_use() {
    for changes in 0..30 {
        let disk = FakeDisk::default();
        let wal = open(&disk);
        disk.fail_after(changes);
        let _ = append(&wal, 1, 1..2, 600);
        drop(wal);
        disk.end_faults();

        let wal = open(&disk);
        let next = wal.state().last.map_or(1, |last| last.index + 1);
        append(&wal, 1, next..next + 1, 10).unwrap();
        let before = content(&wal);

        disk.cut_power(Loss::Everything);
        assert_eq!(content(&open(&disk)), before, "after {changes} changes");
    }
}

/// Repeated restarts, each after the first batch of a segment was torn, do not fill the disk with
/// segments.
#[test]
fn torn_segments_are_removed() {
    let disk = FakeDisk::default();
    for seed in 0..100 {
        let wal = open(&disk);
        disk.fail_after(1);
        assert!(append(&wal, 1, 1..2, 3000).is_err());
        drop(wal);
        disk.cut_power(Loss::After(600 + seed));
        assert!(segment_files(&disk).len() <= 2, "{:?}", disk.paths());
    }
    assert!(open(&disk).recovery().torn.is_some());
}

/// Large batches extend their segment, so few zeros are written for them. A power cut during such a
/// batch loses at most that batch.
#[test]
fn large_batches_extend_segments_and_survive_power_cuts() {
    const LARGE: usize = 1 << 20;
    let options = WalOptions { segment_bytes: 4 << 20, ..small_options() };
    let file_sizes = |disk: &FakeDisk| -> Vec<u64> {
        segment_files(disk).iter().map(|path| disk.contents(path).len() as u64).collect()
    };

    let losses = [Loss::Everything, Loss::Nothing, Loss::After(70_000), Loss::Pages(1), Loss::Sectors(2)];
    let disk = FakeDisk::default();
    let wal = Wal::open(Arc::new(disk.clone()), Path::new(DIR), options.clone()).unwrap();
    append(&wal, 1, 1..13, LARGE).unwrap();
    let sizes = file_sizes(&disk);
    assert_eq!(sizes.last(), Some(&options.first_segment_bytes), "{sizes:?}");
    assert!(sizes.len() <= 6 && sizes.iter().all(|size| *size <= options.segment_bytes), "{sizes:?}");

    // The write succeeds, and its sync does not happen.
    let acknowledged = content(&wal).entries;
    disk.fail_after(1);
    assert!(append(&wal, 1, 13..14, LARGE).is_err());
    assert!(file_sizes(&disk) > sizes && disk.unsynced_bytes() > LARGE as u64);

    for loss in losses {
        let disk = disk.fork();
        disk.cut_power(loss);
        let wal = open(&disk);
        let next = wal.state().last.unwrap().index + 1;
        append(&wal, 2, next..next + 1, 10).unwrap();

        disk.cut_power(Loss::Everything);
        let recovered = content(&open(&disk));
        assert!(recovered.entries.starts_with(&acknowledged), "{loss:?}");
        assert_eq!(recovered.last, Some(id(2, next)), "{loss:?}");
    }
}

/// Small batches return to segments that were filled in advance, where syncs are faster.
#[test]
fn small_batches_after_large_ones_get_prepared_segments() {
    let disk = FakeDisk::default();
    let options = WalOptions { segment_bytes: 4 << 20, ..small_options() };
    let wal = Wal::open(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
    append(&wal, 1, 1..13, 1 << 20).unwrap();

    for index in 13..50 {
        append(&wal, 1, index..index + 1, 10).unwrap();
    }
    let files = segment_files(&disk);
    let active = &files[files.len() - 2];
    assert_eq!(disk.contents(active).len(), 4 << 20);
    assert!(written_bytes(&disk, active) < 1 << 20);
}

/// Only one process at a time can use the directory.
#[test]
fn directory_lock_is_exclusive() {
    let disk = FakeDisk::default();
    let held = disk.lock(Path::new("/data")).unwrap();
    let error = disk.lock(Path::new("/data")).err().unwrap();
    assert!(error.to_string().contains("/data is in use by another process"), "{error}");

    drop(held);
    disk.lock(Path::new("/data")).unwrap();
}
