//! Runs jobs under locks and terms for the end-to-end test of holders.
//! `clients/conformance/README.md` describes the commands and events.

use std::collections::HashMap;
use std::future::pending;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::election_event::Event;
use tenure_client::{Client, Error, Held, Instance, Kv, Locked, Options, Session, Term};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::task::{AbortHandle, LocalSet, block_in_place, spawn_blocking, spawn_local};

const TICK: Duration = Duration::from_millis(100);

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Run the jobs on this thread, apart from the library's tasks on the worker thread.
    LocalSet::new().run_until(serve()).await
}

/// The means to control a running job.
struct JobControl {
    operations: mpsc::Sender<String>,
    task: AbortHandle,
}

/// Executes one JSON command per line of standard input, until the input is closed.
async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let mut owners = HashMap::new();
    let mut jobs: HashMap<String, JobControl> = HashMap::new();

    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let command: Value = serde_json::from_str(&line?)?;
        let client = text(&command["client"]);
        let id = text(&command["job"]);
        jobs.retain(|_, job| !job.task.is_finished());

        match (text(&command["op"]).as_str(), jobs.get(&id)) {
            ("open", _) => {
                owners.insert(client, Arc::new(Owner::new(&command)?));
            }
            ("close", _) => {
                let owner = owners.remove(&client).ok_or("unknown client")?;
                spawn_local(async move {
                    // If this fails, work still runs or the session expires.
                    let _ = owner.client.close().await;
                    emit(&client, "closed", json!({}));
                });
            }
            ("shutdown", _) => {
                let owner = owners[&client].clone();
                spawn_local(async move {
                    // If this fails, work still runs.
                    let _ = owner.client.shutdown(seconds(&command["grace"])).await;
                    emit(&client, "closed", json!({}));
                });
            }
            ("register", _) => {
                let instance = owners[&client].client.registry().instance(text(&command["service"]), &client);
                spawn_local(register(
                    owners[&client].clone(),
                    instance.endpoint("", "127.0.0.1", 80),
                    client,
                ));
            }
            ("leave", _) => owners[&client].must_leave.notify_one(),
            ("resolve", _) => drop(spawn_local(resolve(owners[&client].clone(), command))),
            ("observe", _) => drop(spawn_local(observe(owners[&client].clone(), command))),
            ("start", _) => {
                let (sender, operations) = mpsc::channel(16);
                let job = Job::new(&command, operations);
                let owner = owners[&client].clone();
                let task = if job.is_oblivious {
                    spawn_blocking(|| Handle::current().block_on(run(owner, command, job)))
                } else {
                    spawn_local(run(owner, command, job))
                };
                jobs.insert(id.clone(), JobControl { operations: sender, task: task.abort_handle() });
                spawn_local(async move { emit(&id, "done", json!({ "text": format!("{:?}", task.await) })) });
            }
            ("stand", _) => {
                let task = spawn_local(stand(owners[&client].clone(), command));
                spawn_local(async move { emit(&id, "done", json!({ "text": format!("{:?}", task.await) })) });
            }
            ("cancel", Some(job)) => job.task.abort(),
            // Any other operation is for the job itself.
            (operation, Some(job)) => {
                let _ = job.operations.try_send(operation.to_owned());
            }
            // The job has already finished.
            (_, None) => {}
        }
    }
    Ok(())
}

/// A client, and the session that its jobs share.
struct Owner {
    client: Client,
    ttl: Duration,
    session: Mutex<Option<Session>>,
    must_leave: Notify,
}

impl Owner {
    fn new(command: &Value) -> Result<Owner, Error> {
        let options = Options { request_timeout: seconds(&command["timeout"]), ..Options::default() };
        let endpoints = text(&command["endpoints"]);
        let mut client = match command["cacert"].as_str() {
            None => Client::with_options(&endpoints, options)?,
            #[cfg(feature = "tls")]
            Some(ca) => {
                let files = tenure_client::TlsFiles { ca: Some(ca.into()), identity: None };
                Client::with_tls_files(&endpoints, options, files)?
            }
            #[cfg(not(feature = "tls"))]
            Some(_) => return Err(Error::Setup("build the driver with the feature `tls`".into())),
        };

        if let Some(user) = command["user"].as_str() {
            client = client.as_user(user, text(&command["password"]));
        }
        Ok(Owner {
            client,
            ttl: seconds(&command["ttl"]),
            session: Mutex::default(),
            must_leave: Notify::new(),
        })
    }

    /// Returns the shared session, and opens a new one if there is none or it was lost.
    async fn session(&self) -> Result<Session, Error> {
        let mut current = self.session.lock().await;
        match &*current {
            Some(session) if session.check().is_ok() => Ok(session.clone()),
            _ => Ok(current.insert(self.client.session(self.ttl).await?).clone()),
        }
    }
}

struct Job {
    id: String,
    name: String,
    linger: Duration,
    is_oblivious: bool,
    write_after: Option<Duration>,
    operations: mpsc::Receiver<String>,
}

impl Job {
    fn new(command: &Value, operations: mpsc::Receiver<String>) -> Job {
        Job {
            id: text(&command["job"]),
            name: text(&command["names"][0]),
            linger: seconds(&command["linger"]),
            is_oblivious: command["oblivious"] == true,
            write_after: command["write_after"].as_f64().map(Duration::from_secs_f64),
            operations,
        }
    }
}

/// Acquires the term or lock that a `start` command describes, and runs the job under it.
async fn run(owner: Arc<Owner>, command: Value, job: Job) -> Result<(), Error> {
    let session = owner.session().await?;
    let name = job.name.clone();

    if command["mode"] == "term" {
        let priority = command["priority"].as_i64().unwrap_or_default() as i32;
        let candidate = owner.client.election(name).candidate(text(&command["candidate"]));
        let candidate = candidate.session(&session).priority(priority).label("job", &job.id);
        let is_deaf = command["deaf"] == true;
        return candidate
            .run(|term| {
                let mut work = Work::enter(job, &term);
                async move {
                    let handover = async { if is_deaf { pending().await } else { term.handover().await } };
                    work.next_conversion(&term, handover).await;
                }
            })
            .await;
    }

    let lock = owner.client.lock(name).session(&session).label("job", &job.id);
    let lock = lock.delay(seconds(&command["delay"]));
    let lock = match command["mode"].as_str() {
        Some("shared") => lock.shared(),
        Some("permits") => lock.permits(command["permits"].as_u64().unwrap_or(1) as u32, 0),
        _ => lock,
    };

    if let Some(slot) = command["slot"].as_i64().filter(|slot| *slot != 0) {
        let work = async |held: Held, _| {
            Work::enter(job, &held).next_conversion(&held, pending::<()>()).await;
            Ok::<(), Error>(())
        };
        return lock.once_for(slot).retry().run(work).await.map(drop);
    }
    if command["scoped"] == true || job.is_oblivious {
        return lock
            .run(|held| {
                let mut work = Work::enter(job, &held);
                async move { drop(work.next_conversion(&held, pending::<()>()).await) }
            })
            .await;
    }

    let mut locked = lock.acquire().await?;
    work_with_conversions(job, &mut locked).await?;
    locked.release().await
}

/// Keeps an instance registered until it is told to leave, or the registration ends.
async fn register(owner: Arc<Owner>, instance: Instance, client: String) -> Result<(), Error> {
    let registered = instance.register().await?;
    tokio::select! {
        () = owner.must_leave.notified() => emit(&client, "left", json!({ "text": format!("{:?}", registered.leave().await) })),
        () = registered.replaced() => {
            if let Some(error) = registered.error() {
                emit(&client, "ended", json!({ "text": error.to_string() }));
            }
        }
    }
    Ok(())
}

async fn resolve(owner: Arc<Owner>, command: Value) {
    let client = text(&command["client"]);
    match owner.client.registry().resolve(&text(&command["service"])).await {
        Ok(resolver) => emit(&client, "found", json!({ "token": resolver.instances().len() })),
        Err(error) => emit(&client, "unsure", json!({ "text": error.to_string() })),
    }
}

async fn observe(owner: Arc<Owner>, command: Value) -> Result<(), Error> {
    let mut observer = owner.client.election(text(&command["election"])).observe();
    loop {
        let epoch = match observer.next().await? {
            Event::Started(term) => term.epoch,
            Event::Vacant(_) => 0,
            _ => continue,
        };
        emit(&text(&command["client"]), "leader", json!({ "token": epoch }));
    }
}

/// Stands for term after term, as a `stand` command describes, until the client is closed.
async fn stand(owner: Arc<Owner>, command: Value) -> Result<(), Error> {
    let id = text(&command["job"]);
    let priority = command["priority"].as_i64().unwrap_or_default() as i32;
    let election = owner.client.election(text(&command["election"]));
    let mut candidate = election.candidate(id.clone()).ttl(owner.ttl).priority(priority);

    if let Some(rank) = command["final_rank"].as_i64().filter(|rank| *rank != 0) {
        let id = id.clone();
        candidate = candidate.rank_with(move || async move { Ok::<_, Error>(Some(rank)) });
        candidate = candidate.final_rank_with(move |ended_epoch: i64| {
            emit(&id, "final", json!({ "token": ended_epoch }));
            async move {
                if rank < 0 { Err(tenure_client::Decline("no data".to_owned())) } else { Ok(Some(rank)) }
            }
        });
    }

    candidate.run_until(pending(), |term| lead(&id, term, seconds(&command["fails_after"]))).await
}

/// Works until the term is lost, or fails after the given time.
async fn lead(job: &str, term: Term, fails_after: Duration) {
    emit(job, "epoch", json!({ "token": term.epoch() }));
    emit(job, "enter", json!({ "token": term.token() }));
    if tokio::time::timeout(fails_after, term.lost()).await.is_err() {
        term.fail("the work failed");
    }
    emit(job, "exit", json!({}));
}

/// Runs the job, and upgrades or downgrades its lock on command.
async fn work_with_conversions(job: Job, locked: &mut Locked) -> Result<(), Error> {
    let mut work = Work::enter(job, locked);

    while let Some(operation) = work.next_conversion(locked, locked.release_requested()).await {
        // A holder counts as shared before it sends a downgrade, but as exclusive only after its
        // upgrade has succeeded.
        if operation == "downgrade" {
            emit(&work.job.id, "downgrade", json!({ "token": locked.token() }));
            locked.downgrade().await?;
        } else if locked.upgrade().await? {
            emit(&work.job.id, "upgrade", json!({ "token": locked.token() }));
        }
    }
    Ok(())
}

/// The user code, which runs until this value is dropped.
struct Work {
    job: Job,
    reported: Duration,
    lost_at: Option<Duration>,
}

impl Work {
    fn enter(job: Job, held: &Held) -> Work {
        emit(&job.id, "enter", json!({ "token": held.token() }));
        if let Some(pause) = job.write_after {
            spawn_local(add_to_set(held.kv(), job.name.clone(), job.id.clone(), pause));
        }
        Work { job, reported: Duration::ZERO, lost_at: None }
    }

    /// Simulates work until the test requests an upgrade or a downgrade, and returns that command.
    /// Returns `None` when the job should finish.
    async fn next_conversion(&mut self, held: &Held, release_request: impl Future) -> Option<String> {
        if self.job.is_oblivious {
            // Only work that blocks can outlast closing, which drops all other futures.
            block_in_place(|| Handle::current().block_on(self.ignore_signals(held)));
            return None;
        }

        let mut release_request = std::pin::pin!(release_request);
        let mut was_requested = false;

        // After a loss, the work deliberately continues for `linger`.
        while self.lost_at.is_none_or(|lost_at| now() < lost_at + self.job.linger) {
            self.tick(held);
            tokio::select! {
                operation = self.job.operations.recv() => match operation {
                    Some(operation) if operation == "nest" => self.take_inner_lock(held).await,
                    operation => return operation.filter(|operation| operation != "finish"),
                },
                _ = &mut release_request, if !was_requested => {
                    was_requested = true;
                    emit(&self.job.id, "asked", json!({}));
                }
                () = tokio::time::sleep(TICK) => {}
            }
        }
        None
    }

    async fn take_inner_lock(&self, held: &Held) {
        let lock = held.session().client().lock(format!("{}-inner", self.job.name));
        match lock.run(|_| async {}).await {
            Ok(()) => emit(&self.job.id, "nested", json!({})),
            Err(error) => emit(&self.job.id, "unsure", json!({ "text": error.to_string() })),
        }
    }

    /// Works until the next command without checking the grant, and then writes under its guard.
    async fn ignore_signals(&mut self, held: &Held) {
        let until = || json!({ "until": (now() + held.session().remaining()).as_secs_f64() });
        emit(&self.job.id, "tick", until());
        self.job.operations.recv().await;

        report_write(&self.job.id, held.kv().put(&self.job.name, self.job.id.clone()).await);
        emit(&self.job.id, "tick", until());
    }

    /// Reports the grant's state to the test. Emits `lost` the first time that the grant is
    /// invalid. Emits `tick` if the deadline has advanced, or if a lost grant wrongly becomes valid
    /// again.
    fn tick(&mut self, held: &Held) {
        // The clock is read first, so that a pause can only make the deadline earlier.
        let until = now() + held.remaining();

        match held.check() {
            Ok(()) if self.lost_at.is_some() || until > self.reported + TICK => {
                self.reported = until;
                emit(&self.job.id, "tick", json!({ "until": until.as_secs_f64() }));
            }
            Err(error) if self.lost_at.is_none() => {
                self.lost_at = Some(now());
                emit(&self.job.id, "lost", json!({ "text": error.to_string() }));
            }
            _ => {}
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        emit(&self.job.id, "exit", json!({}));
    }
}

/// Reads the set in `key`, pauses, and writes it back with `job` added. It ignores the state of the
/// grant and outlives the job, so that only the guard protects the set.
async fn add_to_set(kv: Kv, key: String, job: String, pause: Duration) {
    let result = async {
        let found = kv.get(&key).await?;
        let before = found.first().map(|pair| String::from_utf8_lossy(&pair.value)).unwrap_or_default();
        emit(&job, "read", json!({}));

        tokio::time::sleep(pause).await;
        kv.put(&key, format!("{before} {job}")).await
    };

    report_write(&job, result.await);
}

fn report_write(job: &str, result: Result<i64, Error>) {
    match result {
        Ok(revision) => emit(job, "wrote", json!({ "token": revision })),
        Err(Error::Stale(_)) => emit(job, "refused", json!({})),
        Err(error) => emit(job, "unsure", json!({ "text": error.to_string() })),
    }
}

/// Prints an event for the test as one line of JSON, with the current time.
fn emit(job: &str, kind: &str, mut event: Value) {
    event["time"] = now().as_secs_f64().into();
    event["job"] = job.into();
    event["kind"] = kind.into();

    // This fails only after the test has ended.
    let _ = writeln!(std::io::stdout(), "{event}");
}

/// Reads the machine-wide monotonic clock, so that the times of different processes are comparable.
fn now() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;

    clock_gettime(clock).try_into().unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs_f64(value.as_f64().unwrap_or_default())
}
