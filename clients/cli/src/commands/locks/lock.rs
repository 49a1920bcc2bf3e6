//! The subcommand `lock`, which runs a command while holding a lock. `sem` acquires its permits in
//! the same way.

pub mod once;
mod wait_progress;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::Signal;
use tenure_client::{Client, DEADLOCK, Lock, Locked, Loss, ReplaceableSession, Start, State};

use self::once::{OnceArgs, Plan};
use crate::child::options::StopOptions;
use crate::child::{Job, Running, environment, outer_sessions, runnable, wait_for_loss};
use crate::connection::patience::Patience;
use crate::connection::{Endpoints, explain_delay};
use crate::failure::Failure;
use crate::output::{jobs, warn};
use crate::{duration, labels, signals};

const EXAMPLES: &str = "\
The command receives these environment variables: TENURE_TOKEN (the fencing token, which increases
with each holder), TENURE_GUARD (for `tenure put --guard` and the tenure-guard metadata),
TENURE_SESSION, TENURE_NAME and TENURE_ENDPOINTS. If the lock is lost, the command receives SIGTERM
and is then killed with all its descendants before another client can acquire the lock. It is also
killed if `tenure` dies.

A lock only prevents overlap: if cron starts a short job on three hosts, it runs three times. With
--cron and the crontab's own expression, the first host records the scheduled time (the slot, in
TENURE_SLOT as Unix seconds) in the key once/NAME, and the others exit with 0. With --once-per, the
slot is the start of the period instead; days start at midnight UTC and weeks on Thursday. The wait
for the lock ends with the slot, and lasts at least 3s, also with --try. `tenure show NAME` prints the
latest run, and `tenure retire job NAME` resets the job. --rerun makes up a failed or missed run; it
exits with 77 if there is none. `tenure job serve` needs no crontab.

Locks are not reentrant. A nested `tenure lock` or `tenure elect` that would wait for its own caller
fails with 77, or with 75 if --wait is set. Callers are identified by TENURE_OUTER_SESSIONS; unset
it for a background process that should wait.

After the command exits, its background processes get a short grace period and are then stopped; see
--keep-background.

Exit codes: that of the command; 75 another client holds the lock, or a signal interrupted the wait;
76 the lock was lost while the command ran; 77 the cluster is unreachable, has no leader or rejected
the request; 124 --timeout expired; 126 the command is not executable; 127 it was not found. With
75, 77, 126 and 127 the command was not run.

Examples:
  tenure lock jobs/nightly --cron '0 2 * * *' --quiet -- ./nightly.sh
  tenure lock jobs/sync --once-per 1h --wait 10m --retry -- ./sync.sh
  tenure lock jobs/nightly --rerun -- ./nightly.sh
  tenure lock cache/refresh --try -- ./refresh.sh || [ $? = 75 ]
  tenure lock db/schema --wait 10m --ttl 30s -- ./migrate.sh
  tenure lock jobs/backup --timeout 1h --stop-timeout 5s -- ./backup.sh
  tenure lock catalogue --shared -- ./read-only-report.sh";

/// Time for which a job waits for the cluster without a message, which cron would send as mail.
const SILENT_WAIT: Duration = Duration::from_secs(15);
/// The consequence of a failed release.
pub const UNRELEASED: &str = "the lock will be released when its session expires";

/// Options for acquiring a lock.
#[derive(Args)]
pub struct AcquireArgs {
    /// Fail immediately if the lock is not available
    #[arg(long, conflicts_with = "wait")]
    r#try: bool,
    /// Maximum time to wait, also for an unavailable cluster [default: unlimited, or until the next slot of a job]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    hold: HoldArgs,
}

/// Options for running a command under a lock.
#[derive(Args)]
pub struct HoldArgs {
    /// Session TTL: the failover delay if this machine dies; outages below half of it are tolerated
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration::parse_ttl)]
    ttl: Duration,
    /// Keep the lock unavailable for this long if it is lost, so that in-flight requests can finish
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    delay: Option<Duration>,
    #[command(flatten)]
    stop: StopOptions,
    #[command(flatten)]
    labels: labels::LabelOptions,
    #[command(flatten)]
    pub endpoints: Endpoints,
    /// Command to run while the lock is held
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct LockCommand {
    /// Name of the lock
    name: String,
    /// Acquire the lock in shared mode
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    once: OnceArgs,
    #[command(flatten)]
    args: AcquireArgs,
}

impl LockCommand {
    pub async fn run(self) -> Result<u8, Failure> {
        let shared = self.shared;
        self.args.run(&self.name, &self.once, |lock| if shared { lock.shared() } else { lock }).await
    }
}

impl AcquireArgs {
    /// Runs the command under the lock and returns its exit code. `configure` sets the lock mode.
    pub async fn run(
        mut self,
        name: &str,
        once: &OnceArgs,
        configure: impl Fn(Lock) -> Lock,
    ) -> Result<u8, Failure> {
        self.hold.check(once.is_job())?;
        let mut slot_left = once.slot_left()?.filter(|_| self.wait_limit().is_none());

        let HoldArgs { ttl, labels, endpoints, command, .. } = &self.hold;
        let client = endpoints.client().map_err(Failure::before_command)?;
        let is_standby = self.wait_limit().is_none() && !once.is_job();
        let patience = is_standby.then(|| Patience::new(*ttl));
        let has_default_wait = slot_left.is_some();
        let wait = if has_default_wait { &mut slot_left } else { &mut self.wait };
        let session = tokio::select! {
            session = open_session(&client, *ttl, labels.labels(command), name, wait, patience) => session?,
            never = announce_wait(&client), if has_default_wait => match never {},
        };
        let lock = configure(self.hold.lock(&client, name)).replaceable_session(&session);

        let result = if once.is_job() {
            self.run_once(name, &lock, &session, once).await
        } else {
            self.run_locked(name, &lock, &session).await
        };
        close_session(&session).await;
        result
    }

    /// Returns the time limit that `--try` or `--wait` sets.
    fn wait_limit(&self) -> Option<Duration> {
        if self.r#try { Some(Duration::ZERO) } else { self.wait }
    }

    /// Acquires the lock, runs the command and releases the lock.
    async fn run_locked(&self, name: &str, lock: &Lock, session: &ReplaceableSession) -> Result<u8, Failure> {
        let acquisition = async {
            if let Some(wait) = self.wait_limit() {
                return lock.acquire_within(wait).await;
            }

            let mut patience = Patience::new(self.hold.ttl);
            loop {
                match lock.acquire().await {
                    Ok(grant) => return Ok(Some(grant)),
                    Err(error) => patience.keep_waiting(session, error).await?,
                }
            }
        };
        let grant = self.wait_for(acquisition, name, session).await?;
        let grant = grant.ok_or_else(|| Failure::not_acquired(busy_message(name)))?;

        let result = self.hold.run_command(&grant, None).await;
        prepare_exit(&grant);
        release_or_warn(grant.release(), UNRELEASED).await;
        result
    }

    /// Runs the command under the lock and records its result, unless the slot was already started.
    /// Returns the command's exit code, or 0 if the slot is skipped.
    async fn run_once(
        &self,
        name: &str,
        lock: &Lock,
        session: &ReplaceableSession,
        once: &OnceArgs,
    ) -> Result<u8, Failure> {
        let planned =
            signals::unless_signalled(once.plan(lock, name)).await.map_err(Failure::before_command)?;
        let planned = planned.map_err(|signal| interrupted(signal, name))?;
        let Plan { job, slot, previous } = planned.map_err(Failure::before_command)?;

        let job = if let Some(wait) = self.wait_limit() { job.wait(wait) } else { job };
        let started = match self.wait_for(job.start(), name, session).await? {
            Start::Started(started) => started,
            Start::Skipped(run) => {
                once.report_skip(session.current().client(), name, slot, &run).await?;
                return Ok(0);
            }
            Start::Busy => {
                let text = format!("slot {} was not run: {}", jobs::format_slot(slot), busy_message(name));
                return Err(Failure::not_acquired(text));
            }
        };

        if let Some(previous) = &previous {
            once.report_new_slot(name, started.record(), previous);
        }
        let result = self.hold.run_command(&started, Some(started.record().slot)).await;
        prepare_exit(&started);
        once::record_result(&started, &result).await;
        release_or_warn(started.release(), UNRELEASED).await;
        result
    }

    /// Waits for an acquisition or a signal, and displays the queue position meanwhile.
    async fn wait_for<T>(
        &self,
        acquisition: impl Future<Output = Result<T, tenure_client::Error>>,
        name: &str,
        session: &ReplaceableSession,
    ) -> Result<T, Failure> {
        let waiting = signals::unless_signalled(async {
            tokio::select! {
                acquired = acquisition => acquired,
                never = wait_progress::show_progress(session, name) => match never {},
            }
        });

        let result_or_signal = waiting.await.map_err(Failure::before_command)?;
        let acquired = result_or_signal.map_err(|signal| interrupted(signal, name))?;
        acquired.map_err(|error| acquire_failure(error, self.wait_limit().is_some()))
    }
}

impl HoldArgs {
    /// Checks the options. A job's command must also exist, because a start uses up its slot.
    pub fn check(&self, is_job: bool) -> Result<(), Failure> {
        self.stop.check_ttl(self.ttl)?;
        if is_job { runnable::check(&self.command[0]) } else { Ok(()) }
    }

    /// Returns the exclusive lock `name` with these options.
    pub fn lock(&self, client: &Client, name: &str) -> Lock {
        let mut lock = client.lock(name).ttl(self.ttl).nested_in(outer_sessions());
        for (key, value) in self.labels.labels(&self.command) {
            lock = lock.label(key, value);
        }
        if let Some(delay) = self.delay { lock.delay(delay) } else { lock }
    }

    /// Runs the command and returns its exit code once all its descendants have ended. The caller
    /// must then release even a lost lock, which tells successors that they need not wait any longer.
    pub async fn run_command(&self, grant: &Locked, slot: Option<i64>) -> Result<u8, Failure> {
        let mut environment = environment(grant, &self.endpoints);
        environment.extend(slot.map(|slot| ("TENURE_SLOT", slot.to_string())));
        let mut running = Running::start(Job {
            command: self.command.clone(),
            environment,
            held: Some(grant.held()),
            options: self.stop,
        })
        .await?;

        let request = async {
            let request = grant.release_requested().await;
            format!("{} requested the release of the lock: {}", request.by, request.reason)
        };
        match running.wait(wait_for_loss(grant), request).await {
            // Fail a job that was asked to stop: many programs then exit with 0 before they are done.
            Ok(0) if slot.is_some() && running.was_asked_to_stop() => {
                Err(Failure::failed("the job was asked to stop, and so counts as failed"))
            }
            result => result,
        }
    }
}

/// Ends the search for a faster member, which the few calls that remain are not worth.
fn prepare_exit(grant: &Locked) {
    grant.session().client().clone().ordered_endpoints();
}

/// Says that a job is still waiting for the cluster, because that may last for its whole slot.
async fn announce_wait(client: &Client) -> Infallible {
    tokio::time::sleep(SILENT_WAIT).await;
    warn(&format!("no member serves at {}; waiting until the next slot", client.endpoints().join(",")));
    std::future::pending().await
}

fn busy_message(name: &str) -> String {
    format!("{name} is held by another client; see `tenure why {name}`")
}

/// Opens a session for the lock or election `name`, and subtracts the time that this took from the
/// limit `wait`. Fails if a termination signal arrives first.
pub async fn open_session(
    client: &Client,
    ttl: Duration,
    labels: BTreeMap<String, String>,
    name: &str,
    wait: &mut Option<Duration>,
    patience: Option<Patience>,
) -> Result<ReplaceableSession, Failure> {
    let start = Instant::now();
    let may_take_long = wait.is_some() || patience.is_some();
    let open = async || ReplaceableSession::open(client, ttl, labels.clone(), *wait).await;
    let attempts = async {
        match patience {
            Some(mut patience) => patience.open(open).await,
            None => Ok(open().await?),
        }
    };
    let opening = async {
        tokio::select! {
            opened = attempts => opened,
            failure = explain_delay(), if may_take_long => Err(failure),
        }
    };
    let opened = signals::unless_signalled(opening).await.map_err(Failure::before_command)?;

    *wait = wait.map(|wait| wait.saturating_sub(start.elapsed()));
    opened.map_err(|signal| interrupted(signal, name))?.map_err(Failure::before_command)
}

/// Converts an acquisition error to a failure. With a time limit, a detected deadlock gets the exit
/// code of a timeout, because the wait would have timed out.
pub fn acquire_failure(error: tenure_client::Error, has_time_limit: bool) -> Failure {
    match error.reason() {
        DEADLOCK if has_time_limit => Failure::not_acquired(error),
        _ => Failure::from(error).before_command(),
    }
}

fn interrupted(signal: Signal, name: &str) -> Failure {
    Failure::not_acquired(format!("received {} while waiting for {name}", signals::name(signal)))
}

/// Closes the session, which also cancels its queued lock requests. If renewal has failed, the
/// session is left to expire instead, because closing it would skip the lock delay.
pub async fn close_session(session: &ReplaceableSession) {
    let session = session.current();
    if session.state() != State::Lost(Loss::NotRenewed) {
        finish_or_warn("closing the session", session.close(), "it ends after its TTL at the latest").await;
    }
}

/// Waits for `release` or a signal. Prints `consequence` if the release does not complete.
pub async fn release_or_warn(
    release: impl Future<Output = Result<(), tenure_client::Error>>,
    consequence: &str,
) {
    finish_or_warn("release", release, consequence).await;
}

async fn finish_or_warn(
    action: &str,
    call: impl Future<Output = Result<(), tenure_client::Error>>,
    consequence: &str,
) {
    match signals::clean_up(call).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => warn(&format!("{action} failed: {error}; {consequence}")),
        Ok(Err(signal)) => {
            warn(&format!("{action} interrupted by {}; {consequence}", signals::name(signal)));
        }
        // The signal handlers could not be installed, so the call was not made.
        Err(failure) => warn(&format!("{consequence}: {failure}")),
    }
}
