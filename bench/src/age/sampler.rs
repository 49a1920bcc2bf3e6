//! Measures what the members use, and prints each sample.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tenure_proto::etcdserverpb::{LeaseLeasesRequest, LeaseLeasesResponse, RangeRequest, RangeResponse};

use super::MEMBERS;
use super::entrances::metrics_page;
use super::events::Peaks;
use super::ledger::Ledger;
use super::trend::{CPU, DESCRIPTORS, DISK, KEYS, LEASES, MEMORY, RESTART, Trends};
use crate::cluster::Cluster;
use crate::data::prefix_end;
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::history::LONG_LIVED_PREFIX;
use crate::outcome::MIB;
use crate::paths::{LEASE_LEASES, RANGE};
use crate::process::{Sample, anonymous_bytes};
use crate::report::print_stderr;
use crate::status;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Keys that stay by design. An election keeps its policy and terms, so that its epoch never repeats.
/// The departures of instances stay for hours or days, and have a limit.
const KEPT_PREFIXES: [&str; 4] =
    [LONG_LIVED_PREFIX, "/_tenure/departures/", "/_tenure/elections/unique-", "/_tenure/election/unique-"];
const HEADER: &str = "    s written dbSize      disk MiB x 3    memory MiB x 3   descriptors x 3   keys leases renewal cores  µs/op";

pub(super) struct Sampler<'a> {
    pub(super) trends: Trends,
    pub(super) events: Peaks,
    ledger: &'a Ledger,
    /// The counters at the previous sample, unless a disturbance has followed it.
    previous: Option<Counters>,
    unplanned_terms: u64,
    db_mib: f64,
    peak_db_mib: f64,
    peak_disk_mib: f64,
    db_mib_at_peak: f64,
}

struct Counters {
    time: Duration,
    cpu: Duration,
    operations: usize,
    term: u64,
}

impl<'a> Sampler<'a> {
    pub(super) fn new(ledger: &'a Ledger) -> Self {
        print_stderr(HEADER);
        Self {
            trends: Trends::new(),
            events: Peaks::default(),
            ledger,
            previous: None,
            unplanned_terms: 0,
            db_mib: 0.0,
            peak_db_mib: 0.0,
            peak_disk_mib: 0.0,
            db_mib_at_peak: 0.0,
        }
    }

    /// Continues after a disturbance, whose CPU time and elections do not count.
    pub(super) fn resume(&mut self, restart_time: Option<Duration>) {
        self.previous = None;
        let now = self.ledger.elapsed();
        let mut line = format!("{:>5} all members serve", now.as_secs());

        if let Some(time) = restart_time {
            self.trends.add(RESTART, None, now, time.as_secs_f64() * 1000.0);
            line += &format!("; restarted in {} ms", time.as_millis());
        }
        print_stderr(&line);
    }

    /// Measures only the disks, whose peaks may be shorter than the interval between samples.
    pub(super) fn track_peak(&mut self, cluster: &Cluster) {
        let largest = (0..MEMBERS).map(|member| disk_mib(cluster, member)).fold(0.0, f64::max);
        if largest > self.peak_disk_mib {
            self.peak_disk_mib = largest;
            self.db_mib_at_peak = self.db_mib;
        }
    }

    pub(super) async fn sample(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        // If a member has exited, this fails with its log.
        cluster.wait_until_ready().await?;
        let endpoint = &cluster.endpoints()[0];
        let status = cluster.retry(RETRY_INTERVAL, async || status::fetch(endpoint).await).await?;
        let (keys, leases) = cluster.retry(RETRY_INTERVAL, async || count_objects(endpoint).await).await?;
        self.db_mib = status.db_size as f64 / MIB;
        self.peak_db_mib = self.peak_db_mib.max(self.db_mib);
        for member in cluster.endpoints() {
            self.events.add(&cluster.retry(RETRY_INTERVAL, async || metrics_page(&member).await).await?);
        }

        let pids = cluster.process_ids();
        let mut members = Vec::new();
        for (member, pid) in pids.iter().enumerate() {
            let memory_mib = anonymous_bytes(*pid)? as f64 / MIB;
            members.push([disk_mib(cluster, member), memory_mib, descriptors(*pid).count() as f64]);
        }

        let time = self.ledger.elapsed();
        let written_mib = self.ledger.written_bytes() >> 20;
        let mut line = format!("{:>5} {written_mib:>7} {:>6.0}", time.as_secs(), self.db_mib);
        for (column, cost) in [DISK, MEMORY, DESCRIPTORS].into_iter().enumerate() {
            for (member, values) in members.iter().enumerate() {
                self.trends.add(cost, Some(member), time, values[column]);
                line += &format!(" {:>5.0}", values[column]);
            }
        }

        self.trends.add(KEYS, None, time, keys as f64);
        self.trends.add(LEASES, None, time, leases as f64);
        line += &format!(" {keys:>6} {leases:>6} {:>5}ms", self.ledger.longest_renewal().as_millis());

        let cpu = Sample::of(&pids)?.cpu;
        let operations = self.ledger.operations();
        let term = status.raft_term;
        if let Some(previous) = self.previous.replace(Counters { time, cpu, operations, term }) {
            let used = cpu.saturating_sub(previous.cpu);
            let operation_us = used.as_micros() as f64 / (operations - previous.operations).max(1) as f64;
            self.trends.add(CPU, None, time, operation_us);
            self.unplanned_terms += term.saturating_sub(previous.term);
            line += &format!(" {:>5.2} {operation_us:>6.0}", used.div_duration_f64(time - previous.time));
        }

        print_stderr(&line);
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "peak disk of a member: {:.0} MiB at a dbSize of {:.0} MiB; {:.2} times the largest dbSize, {:.0} MiB\n\
             elections between undisturbed samples: {}\n",
            self.peak_disk_mib,
            self.db_mib_at_peak,
            self.peak_disk_mib / self.peak_db_mib,
            self.peak_db_mib,
            self.unplanned_terms,
        )
    }
}

/// Returns the numbers of keys, including internal ones but not those that stay by design, and of leases.
async fn count_objects(endpoint: &Endpoint) -> Result<(i64, usize), Failure> {
    let connection = Connection::open(endpoint).await?;
    let count = async |key: Bytes, range_end: Bytes| {
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        decode::<RangeResponse>(connection.method(RANGE).call(&request).await?).map(|response| response.count)
    };

    // Internal keys have a range of their own, so that a server cannot omit them from a wider one.
    let mut keys = 0;
    for (start, end) in [("\0", "/_tenure/"), ("/_tenure/", "/_tenure0"), ("/_tenure0", "\0")] {
        keys += count(start.into(), end.into()).await?;
    }
    for prefix in KEPT_PREFIXES {
        keys -= count(prefix.into(), prefix_end(prefix.as_bytes())).await?;
    }

    let response = connection.method(LEASE_LEASES).call(&LeaseLeasesRequest::default()).await?;
    Ok((keys, decode::<LeaseLeasesResponse>(response)?.leases.len()))
}

fn descriptors(pid: u32) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten()
}

/// Returns the allocated space of a member's directory, and of deleted files that it keeps open.
fn disk_mib(cluster: &Cluster, member: usize) -> f64 {
    let open = descriptors(cluster.process_ids()[member]).filter_map(|entry| fs::metadata(entry.path()).ok());
    let deleted: u64 = open.filter(|file| file.nlink() == 0).map(|file| file.blocks()).sum();
    ((blocks(Path::new(&cluster.config(member).dir)) + deleted) * BLOCK_BYTES) as f64 / MIB
}

fn blocks(dir: &Path) -> u64 {
    let entry_blocks = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => blocks(&entry.path()),
        Ok(metadata) => metadata.blocks(),
        // The server has deleted the file meanwhile.
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(entry_blocks).sum()
}
