//! The verbs `lock` and `sem`, which run a command while holding a lock or permits of one.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use tenure_client::{Client, DEADLOCK, Lock, Locked, Loss, Session, State};

use crate::endpoints::Endpoints;
use crate::failure::Failure;
use crate::onlooker;
use crate::running::{Running, Work, environment, lost, outer_sessions, warn};
use crate::{signals, span, whoami};

const EXAMPLES: &str = "\
The command finds in its environment: TENURE_TOKEN (the fencing token: later holders have greater ones), TENURE_GUARD (for `tenure put
--guard` and the metadata tenure-guard), TENURE_SESSION, TENURE_NAME, TENURE_ENDPOINTS. When the lock is lost the command gets SIGTERM
a little before others may have it, and is killed before they do, with all that it started. So it is when this program dies.

Locks are not reentrant. A nested `tenure lock` or `tenure elect` that would wait for its own caller fails with 77, or with 75 if it has
--wait. It knows its callers from TENURE_OUTER_SESSIONS; unset that for a background process that is meant to wait.

What the command leaves in the background is stopped when it has ended, but for a moment to finish; see --keep-background.

Exit codes: the command's own; 75 others hold the lock, or a signal came first; 76 it was lost while the command ran; 77 no member
answered, there was no leader, or the cluster refused; 126, 127 the command cannot be run, or is not there. With 75, 77, 126 and 127 it
was not run.

Examples:
  tenure lock jobs/nightly -- ./nightly.sh
  tenure lock jobs/nightly --try -- ./nightly.sh || [ $? = 75 ]
  tenure lock db/schema --wait 10m --ttl 30s -- ./migrate.sh
  tenure lock catalogue --shared -- ./read-only-report.sh";

const SEM_EXAMPLES: &str = "\
As `tenure lock`, with a number of permits: `tenure lock --help` says what the command is told, and the exit codes.

Examples:
  tenure sem gpus --capacity 4 -- ./train.sh
  tenure sem gpus --capacity 4 --permits 2 --wait 1h -- ./train-large.sh";

/// Options for acquiring a lock.
#[derive(Args)]
struct Waiting {
    /// Do not wait
    #[arg(long, conflicts_with = "wait")]
    r#try: bool,
    /// Maximum time to wait [default: unlimited]
    #[arg(long, value_name = "SPAN", value_parser = span::parse)]
    wait: Option<Duration>,
    /// TTL of the session: others wait this long if this machine dies; shorter network failures are survived
    #[arg(long, value_name = "SPAN", default_value = "15s", value_parser = span::ttl)]
    ttl: Duration,
    /// If it is lost, let nobody have it for so long: for commands whose last request may still be under way
    #[arg(long, value_name = "SPAN", value_parser = span::parse)]
    delay: Option<Duration>,
    /// Leave running what CMD started in the background, such as a daemon; it is stopped otherwise
    #[arg(long)]
    keep_background: bool,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run while the lock is held
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct LockCommand {
    /// The lock's name
    name: String,
    /// Acquire the lock in shared mode
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(Args)]
#[command(after_help = SEM_EXAMPLES)]
pub struct Sem {
    /// The lock's name
    name: String,
    /// Total number of permits, the same for all callers [default: the value in use]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    capacity: u32,
    /// Number of permits to take
    #[arg(long, value_name = "N", default_value_t = 1)]
    permits: u32,
    #[command(flatten)]
    waiting: Waiting,
}

impl LockCommand {
    pub async fn run(self) -> Result<u8, Failure> {
        let shared = self.shared;
        self.waiting.run(&self.name, |lock| if shared { lock.shared() } else { lock }).await
    }
}

impl Sem {
    pub async fn run(self) -> Result<u8, Failure> {
        let permits = self.permits;
        let capacity = self.capacity;
        self.waiting.run(&self.name, |lock| lock.permits(permits, capacity)).await
    }
}

impl Waiting {
    async fn run(self, name: &str, kind: impl Fn(Lock) -> Lock) -> Result<u8, Failure> {
        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let labels = whoami::labels(&self.command);
        let session = open(&client, self.ttl, labels.clone(), name).await?;
        let mut lock = kind(client.lock(name)).session(&session).nested_in(outer_sessions());
        for (key, value) in labels {
            lock = lock.label(key, value);
        }
        if let Some(delay) = self.delay {
            lock = lock.delay(delay);
        }
        let acquired = self.acquire(&client, name, &lock, session.id()).await;
        let ended = match acquired {
            Ok(locked) => self.work(locked).await,
            Err(failure) => Err(failure.before_command()),
        };
        close(&session).await;
        ended
    }

    async fn acquire(
        &self,
        client: &Client,
        name: &str,
        lock: &Lock,
        session: i64,
    ) -> Result<Locked, Failure> {
        let asked = async {
            match (self.r#try, self.wait) {
                (true, _) => lock.try_acquire().await,
                (false, Some(wait)) => lock.acquire_within(wait).await,
                (false, None) => lock.acquire().await.map(Some),
            }
        };
        let locked = signals::unless_signalled(async {
            tokio::select! {
                locked = asked => locked,
                never = onlooker::look_on(client, name, session) => match never {},
            }
        });
        let locked = locked.await?.map_err(|signal| interrupted(signal, name))?;
        let locked = locked.map_err(|error| not_granted(error, self.r#try || self.wait.is_some()))?;
        locked.ok_or_else(|| {
            Failure::not_acquired(format!("{name} is held by others; `tenure why {name}` says by whom"))
        })
    }

    async fn work(&self, locked: Locked) -> Result<u8, Failure> {
        let running = Running::start(Work {
            command: self.command.clone(),
            environment: environment(&locked, &self.endpoints),
            held: Some(locked.held()),
            keep_background: self.keep_background,
        })?;
        let request = async {
            let request = locked.release_requested().await;
            format!("{} asks to let go: {}", request.by, request.reason)
        };
        let ended = running.end(lost(&locked), request).await;

        // The command and all its descendants have ended. After a revocation, the release tells
        // successors that they need not wait any longer.
        give_back(locked.release(), "the lock is free when its session runs out").await;
        ended
    }
}

/// Opens the session that holds the grant while a command runs.
pub async fn open(
    client: &Client,
    ttl: Duration,
    labels: BTreeMap<String, String>,
    name: &str,
) -> Result<Session, Failure> {
    let opened = signals::unless_signalled(client.labelled_session(ttl, labels)).await;
    let opened = opened.map_err(Failure::before_command)?.map_err(|signal| interrupted(signal, name))?;
    opened.map_err(|error| Failure::from(error).before_command())
}

/// Returns the failure for an acquisition that ended with an error. A limited wait that would
/// deadlock keeps the exit code of its timeout.
pub fn not_granted(error: tenure_client::Error, has_time_limit: bool) -> Failure {
    match error.reason() {
        DEADLOCK if has_time_limit => Failure::not_acquired(error),
        _ => Failure::from(error).before_command(),
    }
}

fn interrupted(signal: Signal, name: &str) -> Failure {
    Failure::not_acquired(format!("received {} while waiting for {name}", signals::name(signal)))
}

/// Closes the session, which also removes its waiters from the queue. One that was not renewed is
/// left to expire, so that lock delays apply.
pub async fn close(session: &Session) {
    if session.state() != State::Lost(Loss::NotRenewed) {
        give_back(session.close(), "the session runs out by itself").await;
    }
}

/// Waits until `done` has released something, or until a signal interrupts it. `otherwise` tells
/// the user what happens if the release does not complete.
pub async fn give_back(done: impl Future<Output = Result<(), tenure_client::Error>>, otherwise: &str) {
    match signals::unless_signalled(done).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => warn(&format!("{otherwise}; giving it back failed: {error}")),
        Ok(Err(signal)) => {
            warn(&format!("{otherwise}; received {} while giving it back", signals::name(signal)));
        }
        Err(failure) => warn(&format!("{otherwise}: {failure}")),
    }
}
