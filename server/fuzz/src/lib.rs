//! Support for the fuzz targets in `targets/`: seeds, a scratch directory and a limit on memory.

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Writes seeds into the corpus of the running target. Does nothing if `run` has not started it.
pub fn write_seeds<T: AsRef<[u8]>>(seeds: impl IntoIterator<Item = T>) {
    let Some(corpus) = std::env::var_os("TENURE_CORPUS") else { return };
    for (number, seed) in seeds.into_iter().enumerate() {
        std::fs::write(PathBuf::from(&corpus).join(format!("seed-{number}")), seed).unwrap();
    }
}

/// Returns roughly the string literals in the unit tests of a source file.
pub fn test_literals(source: &str) -> Vec<&str> {
    let (_, tests) = source.split_once("#[cfg(test)]").expect("the file has tests");
    let raw = tests.split("r#\"").skip(1).filter_map(|rest| Some(rest.split_once("\"#")?.0));
    let plain = tests.lines().flat_map(|line| line.split('"').skip(1).step_by(2));
    raw.chain(plain).collect()
}

/// Returns an empty directory. Every call of one process returns the same path.
pub fn scratch_dir() -> PathBuf {
    let dir = std::env::temp_dir().join(format!("tenure-fuzz-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir(&dir).unwrap();
    dir
}

/// Runs `parse`, and panics if it holds more than `bytes_max` bytes of new memory at any time.
/// libFuzzer's own limit on allocations works only with a sanitizer.
pub fn within_memory<T>(bytes_max: usize, parse: impl FnOnce() -> T) -> T {
    let before = ALLOCATED.load(Relaxed);
    PEAK.store(before, Relaxed);
    let result = parse();

    let used = PEAK.load(Relaxed) - before;
    assert!(used <= bytes_max, "allocated {used} bytes; the limit is {bytes_max}");
    result
}

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

// SAFETY: All calls are passed to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(ALLOCATED.fetch_add(layout.size(), Relaxed) + layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }
}
