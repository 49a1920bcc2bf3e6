//! `cargo sim`: runs many seeds, and reports those that violate an invariant with the command that
//! repeats them.

use std::io::Write;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use tenure_sim::{Plan, RunReport, Violation, simulate};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates one cluster per seed, and checks the invariants.
#[derive(Parser)]
#[command(bin_name = "cargo sim")]
struct Options {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Members per cluster [default: 1, 3 or 5, depending on the seed].
    #[arg(long)]
    members: Option<usize>,
    /// Duration of fault injection, in simulated seconds [default: 20 for an eighth of the seeds, and
    /// 4 without lasting faults for the others].
    #[arg(long)]
    trouble: Option<u64>,
    /// Run only the clients of keys and leases, without applications.
    #[arg(long)]
    keys_only: bool,
    /// Leave out the faults that last while the cluster must make progress.
    #[arg(long)]
    brief_faults_only: bool,
    /// Start no further seed after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of simulations to run in parallel [default: the number of CPUs].
    #[arg(long)]
    threads: Option<usize>,
    /// Print the faults and the result of each run.
    #[arg(long)]
    tell: bool,
    /// Also show the members' own log lines, at this level.
    #[arg(long)]
    log: Option<String>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(level) = &options.log {
        tracing_subscriber::fmt().with_env_filter(level).without_time().init();
    }

    let next = AtomicU64::new(options.from);
    let results = Mutex::new(Vec::new());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();

    std::thread::scope(|scope| {
        for _ in 0..options.threads.unwrap_or(processors) {
            scope.spawn(|| run_seeds(&options, &next, &results, started));
        }
    });

    let results = results.into_inner().unwrap_or_default();
    print_summary(&results, started)
}

/// Takes seeds from `next` and simulates them until none is left, or the time is over.
fn run_seeds(options: &Options, next: &AtomicU64, results: &Results, started: Instant) {
    while options.minutes.is_none_or(|minutes| started.elapsed().as_secs() < 60 * minutes) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= options.from + options.seeds {
            return;
        }

        // Each seed has its own thread, because libraries keep state per thread.
        let plan = plan(options, seed);
        let joined = std::thread::scope(|scope| scope.spawn(|| simulate(&plan)).join());
        let result = joined.unwrap_or_else(|_| {
            Err(Violation { invariant: "no check panics", message: "see above".into(), at_ms: 0, hash: 0 })
        });

        print_progress(options, &plan, &result, results, started);
        if let Ok(mut results) = results.lock() {
            results.push((plan, result));
        }
    }
}

fn plan(options: &Options, seed: u64) -> Plan {
    // By default, half of the seeds run three members, and a quarter each run one and five.
    let members = options.members.unwrap_or([3, 1, 3, 5][(seed % 4) as usize]);

    // Most bugs need only a few faults, and short seeds try more of the first ones in the same time.
    let is_short = options.trouble.is_none() && !(seed / 4).is_multiple_of(8);
    let trouble_s = options.trouble.unwrap_or(if is_short { 4 } else { 20 });

    let print_event: fn(u64, &str) = |ms, event| print_line(&format!("{ms:>7} ms  {event}"));
    let on_event = options.tell.then_some(print_event);
    Plan {
        seed,
        members,
        faults_ms: trouble_s * 1_000,
        has_applications: !options.keys_only,
        has_lasting_faults: !options.brief_faults_only && !is_short,
        planted: None,
        on_event,
    }
}

type Results = Mutex<Vec<(Plan, Result<RunReport, Violation>)>>;

/// Reports a finished run.
fn print_progress(
    options: &Options,
    plan: &Plan,
    result: &Result<RunReport, Violation>,
    results: &Results,
    started: Instant,
) {
    match result {
        Ok(result) if options.tell => print_line(&format!("seed {}: {result:?}", plan.seed)),
        Ok(_) => {
            let done = results.lock().map_or(0, |results| results.len() + 1);
            if done.is_multiple_of(25) {
                print_line(&format!(
                    "{done} of {} seeds, {:.0} s",
                    options.seeds,
                    started.elapsed().as_secs_f64()
                ));
            }
        }
        Err(violation) => print_line(&format!(
            "seed {} violates \"{}\": {}\n  {}",
            plan.seed,
            violation.invariant,
            violation.message,
            plan.repro_command()
        )),
    }
}

/// Prints totals for each cluster size, and the command that repeats each failure. Returns success
/// only if every seed has passed.
fn print_summary(results: &[(Plan, Result<RunReport, Violation>)], started: Instant) -> ExitCode {
    print_line(
        "members   seeds  failed   faults   requests succeeded  revisions  leaders   abandoned    grants   progress   simulated",
    );
    for members in [1, 3, 5, 7] {
        let runs: Vec<_> = results.iter().filter(|(plan, _)| plan.members == members).collect();
        if runs.is_empty() {
            continue;
        }

        let reports: Vec<&RunReport> = runs.iter().filter_map(|(_, result)| result.as_ref().ok()).collect();
        let sum = |field: fn(&RunReport) -> u64| reports.iter().map(|report| field(report)).sum::<u64>();
        print_line(&format!(
            "{members:>7} {:>7} {:>7} {:>8} {:>10} {:>9} {:>10} {:>8} {:>11} {:>9} {:>7} ms {:>9} s",
            runs.len(),
            runs.len() - reports.len(),
            sum(|report| report.faults as u64),
            sum(|report| report.exchanges as u64),
            sum(|report| report.succeeded as u64),
            sum(|report| report.revisions.unsigned_abs()),
            sum(|report| report.leaders as u64),
            sum(|report| report.abandoned_leases as u64),
            sum(|report| report.grants as u64),
            reports.iter().map(|report| report.slowest_progress_ms).max().unwrap_or(0),
            sum(|report| report.ms) / 1_000,
        ));
    }

    let failed: Vec<&Plan> =
        results.iter().filter(|(_, result)| result.is_err()).map(|(plan, _)| plan).collect();
    let elapsed_s = started.elapsed().as_secs_f64();
    print_line(&format!("{} seeds in {elapsed_s:.0} s", results.len()));
    for plan in &failed {
        print_line(&format!("failed: {}", plan.repro_command()));
    }

    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_line(line: &str) {
    // There is nowhere to report a failure to.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
