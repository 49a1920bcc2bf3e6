//! Operating system statistics of this process, with the names that Prometheus' client
//! libraries use. Read when the metrics are requested. Memory and open files come from `/proc` and
//! stay 0 on systems other than Linux. The crate `metrics-process` would make libclang a prerequisite
//! of the builds for macOS.

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::{Gauge, Registry};

pub struct Process {
    cpu: Gauge,
    resident_memory: Gauge,
    virtual_memory: Gauge,
    files: [Gauge; 2],
    files_max: [Gauge; 2],
}

impl Process {
    /// Creates the metrics. `started_unix_ms` is the process's start as Unix milliseconds.
    pub fn new(registry: &Registry, started_unix_ms: u64) -> Process {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        gauge("process_start_time_seconds", "Start time of the process in seconds since the Unix epoch.")
            .set(started_unix_ms as f64 / 1_000.0);

        Process {
            // A gauge, because counters cannot hold fractional seconds.
            cpu: gauge("process_cpu_seconds_total", "User and system CPU time in seconds."),
            resident_memory: gauge("process_resident_memory_bytes", "Resident memory size in bytes."),
            virtual_memory: gauge("process_virtual_memory_bytes", "Virtual memory size in bytes."),
            files: ["process_open_fds", "os_fd_used"]
                .map(|name| gauge(name, "Number of open file descriptors.")),
            files_max: ["process_max_fds", "os_fd_limit"]
                .map(|name| gauge(name, "Maximum number of open file descriptors.")),
        }
    }

    /// Samples the CPU time, memory and open files. Without `/proc`, reports 0 open files.
    pub fn update(&self) {
        let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
        self.cpu.set(cpu_time.tv_sec as f64 + cpu_time.tv_nsec as f64 / 1e9);

        if let Some(memory) = memory_usage() {
            self.virtual_memory.set(memory.virtual_bytes);
            self.resident_memory.set(memory.resident_bytes);
        }

        // Reading the directory opens one more file, which must not be counted.
        let open = std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count().saturating_sub(1));
        for gauge in &self.files {
            gauge.set(open as f64);
        }

        let limit = getrlimit(Resource::Nofile).current.map_or(f64::INFINITY, |limit| limit as f64);
        for gauge in &self.files_max {
            gauge.set(limit);
        }
    }
}

struct MemoryUsage {
    virtual_bytes: f64,
    resident_bytes: f64,
}

/// Reads the first two fields of `statm`: the virtual and the resident size, both in pages.
fn memory_usage() -> Option<MemoryUsage> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut fields = statm.split(' ');
    let virtual_pages: usize = fields.next()?.parse().ok()?;
    let resident_pages: usize = fields.next()?.parse().ok()?;

    let bytes = |pages: usize| (pages * rustix::param::page_size()) as f64;
    Some(MemoryUsage { virtual_bytes: bytes(virtual_pages), resident_bytes: bytes(resident_pages) })
}
