//! Tests that the fake disk causes exactly the requested faults.

#![allow(clippy::unwrap_used)]
use super::*;

fn file(disk: &FakeDisk) -> Arc<dyn DiskFile> {
    disk.create(Path::new("/d/f")).unwrap()
}

/// A file certainly survives a power cut only if both its name and its content were synced.
#[test]
fn power_cut_keeps_synced_data() {
    let disk = FakeDisk::default();
    let handle = file(&disk);
    handle.write_all_at(b"kept", 0).unwrap();
    handle.sync_data().unwrap();
    handle.write_all_at(b"LOST", 2).unwrap();

    let without_dir_sync = disk.fork();
    without_dir_sync.cut_power(Loss::Everything);
    assert!(without_dir_sync.paths().is_empty());

    disk.sync_dir(Path::new("/d")).unwrap();
    disk.cut_power(Loss::After(1));
    assert_eq!(disk.contents(Path::new("/d/f")), b"keLt");
    assert!(handle.size().is_err(), "handles from before the power cut fail");
}

/// After a failed sync, the bytes can be read but never become durable, whatever the next sync
/// returns.
#[test]
fn later_sync_does_not_repair_failed_sync() {
    let disk = FakeDisk::default();
    let handle = file(&disk);
    disk.sync_dir(Path::new("/d")).unwrap();
    handle.write_all_at(b"x", 0).unwrap();

    disk.fail_sync_after(0);
    assert!(handle.sync_data().is_err());
    handle.sync_data().unwrap();
    assert_eq!(disk.contents(Path::new("/d/f")), b"x");

    disk.cut_power(Loss::Nothing);
    assert_eq!(disk.contents(Path::new("/d/f")), b"");
}

/// A write that bypasses the page cache is durable when it returns, and other writes are not.
#[test]
fn direct_writes_are_durable_at_once() {
    let disk = FakeDisk::default();
    assert!(file(&disk).open_direct().is_none());

    disk.allow_direct_writes();
    let handle = file(&disk);
    disk.sync_dir(Path::new("/d")).unwrap();

    handle.write_all_at(&[1; 3 * PAGE as usize], 0).unwrap();
    handle.open_direct().unwrap().write_all_at(&[2; PAGE as usize], PAGE).unwrap();
    handle.write_all_at(&[3; PAGE as usize], 2 * PAGE).unwrap();
    disk.cut_power(Loss::Everything);

    let pages: Vec<u8> = disk.contents(Path::new("/d/f")).into_iter().step_by(PAGE as usize).collect();
    assert_eq!(pages, [1, 2, 1]);
}

#[test]
fn ignored_syncs_make_nothing_durable() {
    let disk = FakeDisk::default();
    let handle = file(&disk);
    disk.sync_dir(Path::new("/d")).unwrap();

    disk.ignore_syncs();
    handle.write_all_at(b"x", 0).unwrap();
    handle.sync_data().unwrap();
    disk.cut_power(Loss::Everything);
    assert_eq!(disk.contents(Path::new("/d/f")), b"");
}
