//! The service registry: registers an instance and keeps its registration alive and current.
//! `resolver` finds the instances of others.

mod heartbeats;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use parking_lot::Mutex;
use tenure_proto::registry::DEFAULT_SHUTDOWN_DELAY_S;
use tenure_proto::tenure::v1::register_response::Outcome as RegisterOutcome;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::set_instance_response::Outcome as SetOutcome;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Endpoint, Health, Heartbeat, HeartbeatRequest, RegisterRequest,
    RegisterResponse, Registration, SetInstanceRequest, SetInstanceResponse,
};
use tokio::sync::{Notify, watch};

use self::heartbeats::{Confirmation, keep_registered, register_first};
use super::check::{Check, CheckResult, CheckTimes};
use super::machine::with_machine;
use super::resolver::Resolver;
use crate::api::stubs::registry;
use crate::connection::backoff::Backoff;
use crate::connection::client::{Client, Retry};
use crate::connection::clock::{seconds, unix_ms, whole_seconds};
use crate::connection::error::{Error, WRONG_CLUSTER};
use crate::connection::lifecycle::Resource;
use crate::connection::split::report;

/// The [`Error::reason`] of a refused registration whose id belongs to another live process.
pub const ALREADY_REGISTERED: &str = "ALREADY_REGISTERED";

/// Number of times that a drain is sent while the instance keeps changing.
const DRAIN_ATTEMPTS_MAX: usize = 10;
/// The longest deadline of a drain that the server accepts.
const DRAIN_MAX_S: i64 = 86_400;

/// Access to the service registry.
#[derive(Clone)]
pub struct Registry {
    client: Client,
}

impl Registry {
    pub(crate) fn new(client: Client) -> Registry {
        Registry { client }
    }

    /// Returns a builder for a service instance; call [`Instance::register`] to register it. `id`
    /// must be unique within the service.
    pub fn instance(&self, service: impl Into<String>, id: impl Into<String>) -> Instance {
        let registration = Registration {
            service: service.into(),
            id: id.into(),
            // The wall clock gives a restarted process a greater incarnation than its predecessor.
            incarnation: unix_ms().max(1),
            ..Registration::default()
        };

        Instance {
            client: self.client.clone(),
            registration,
            takeover: false,
            health: Health::Passing,
            check: None,
        }
    }

    /// Finds the routable instances of a service and keeps the set up to date. Returns once the
    /// current set is known or, in an outage that outlasts the request timeout, with none until it is. The
    /// client keeps one watch for some minutes after its last resolver, so call this for each request.
    pub async fn resolve(&self, service: &str) -> Result<Resolver, Error> {
        Resolver::start(self.client.clone(), service).await
    }

    /// Stops routing new traffic to an instance. The instance has until the deadline in `drain` to
    /// finish its in-flight work. Set `persistent` for a drain that survives its restart.
    pub async fn drain(&self, service: &str, id: &str, drain: Drain) -> Result<(), Error> {
        let request = drain_request(service.to_owned(), id.to_owned(), drain);
        send_drain(&self.client, request, None).await
    }
}

fn drain_request(service: String, id: String, drain: Drain) -> SetInstanceRequest {
    // No instance has this revision, so the first response gives the current one.
    let if_revision = 1;
    SetInstanceRequest { service, id, change: Some(Change::Drain(drain)), if_revision, ..Default::default() }
}

/// Sends a drain for the instance's current revision, so that a late copy has no effect. Fails if
/// the instance has another incarnation than the given one.
async fn send_drain(
    client: &Client,
    mut request: SetInstanceRequest,
    incarnation: Option<i64>,
) -> Result<(), Error> {
    let SetInstanceRequest { service, id, .. } = request.clone();

    for _ in 0..DRAIN_ATTEMPTS_MAX {
        let response = client.admin().set_instance(request.clone()).await?;
        let outcome = response.outcome();
        let SetInstanceResponse { instance, routable, .. } = response;
        let instance = instance.unwrap_or_default();
        if instance.registration.zip(incarnation).is_some_and(|(stored, own)| stored.incarnation != own) {
            return Err(Error::refused(format!(
                "instance {id} of {service} was taken over by another process"
            )));
        }

        match outcome {
            SetOutcome::Changed => request.if_revision = instance.mod_revision,
            SetOutcome::Set | SetOutcome::Unspecified => return Ok(()),
            SetOutcome::NotRegistered => {
                return Err(Error::refused(format!("service {service} has no instance {id}")));
            }
            SetOutcome::MinAvailable => {
                return Err(Error::refused(format!(
                    "draining {id} would leave {routable} routable instances of {service}, fewer than its policy requires"
                )));
            }
        }
    }
    Err(Error::refused(format!("instance {id} of {service} was modified concurrently; check it and retry")))
}

/// The description of an instance that is to be registered.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn serve() {}
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let registered = client
///     .registry()
///     .instance("web", "web-1")
///     .endpoint("http", "10.0.0.1", 8080)
///     .label("version", "1.2.3")
///     .register()
///     .await?;
/// serve().await;
/// registered.deregister().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "an instance is not registered until `register` is called"]
pub struct Instance {
    client: Client,
    registration: Registration,
    takeover: bool,
    health: Health,
    check: Option<Check>,
}

impl Instance {
    /// Adds an endpoint on which the instance listens. `name` states its purpose, such as `http`.
    pub fn endpoint(mut self, name: impl Into<String>, host: impl Into<String>, port: u16) -> Instance {
        let name = name.into();
        let host = host.into();
        let port = u32::from(port);
        self.registration.endpoints.push(Endpoint { name, host, port, protocol: String::new() });
        self
    }

    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Instance {
        self.registration.labels.insert(key.into(), value.into());
        self
    }

    pub fn zone(mut self, zone: impl Into<String>) -> Instance {
        self.registration.zone = zone.into();
        self
    }

    pub fn version(mut self, version: impl Into<String>) -> Instance {
        self.registration.version = version.into();
        self
    }

    /// Sets the instance's share of the traffic relative to other instances. The default is 100.
    pub fn weight(mut self, weight: u16) -> Instance {
        self.registration.weight = Some(u32::from(weight));
        self
    }

    /// Sets how long the instance counts as alive after a heartbeat, rounded up to whole seconds.
    /// The default is the TTL of the service's policy.
    pub fn ttl(mut self, ttl: Duration) -> Instance {
        self.registration.ttl_s = whole_seconds(ttl).max(1);
        self
    }

    /// Replaces an instance with the same id even if it still counts as alive. Set this if the
    /// process is a restart of that instance.
    pub fn takeover(mut self) -> Instance {
        self.takeover = true;
        self
    }

    /// Sets the health with which the instance is registered. The default is passing. An instance
    /// that is starting receives no traffic until [`Registered::set_health`] says otherwise.
    pub fn health(mut self, health: Health) -> Instance {
        self.health = health;
        self
    }

    /// Sets a health check that runs periodically while the instance is registered. Until the first
    /// check passes, the instance receives no traffic; its initial health is [`Health::Starting`].
    ///
    /// ```no_run
    /// # async fn ping() -> std::io::Result<()> { Ok(()) }
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::CheckTimes;
    ///
    /// let web = client.registry().instance("web", "web-1").endpoint("", "10.0.0.1", 8080);
    /// let registered = web.check(CheckTimes::default(), || async { ping().await }).register().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn check<A, R>(mut self, times: CheckTimes, probe: impl Fn() -> A + Send + Sync + 'static) -> Instance
    where
        A: Future<Output = R> + Send + 'static,
        R: Into<CheckResult> + 'static,
    {
        self.check = Some(Check::new(times, probe));
        self.health(Health::Starting)
    }

    /// Registers the instance, and starts its heartbeats and its health check. Fails with the
    /// reason [`ALREADY_REGISTERED`] if another live process has the id, unless
    /// [`Instance::takeover`] is set. In an outage that outlasts the request timeout, it logs a warning
    /// and continues in the background.
    pub async fn register(self) -> Result<Registered, Error> {
        let first = self.first_attempt().await;
        match first {
            Err(error) if !error.is_transient() => Err(error),
            first => self.start(first).await,
        }
    }

    /// Like [`Instance::register`], but also fails in an outage.
    pub async fn register_now(self) -> Result<Registered, Error> {
        let first = self.first_attempt().await?;
        self.start(Ok(first)).await
    }

    async fn first_attempt(&self) -> Result<Confirmation, Error> {
        register_first(&self.client, &self.desired(), self.takeover).await
    }

    fn desired(&self) -> Desired {
        Desired { registration: self.registration.clone(), health: self.health, note: String::new() }
    }

    async fn start(self, first: Result<Confirmation, Error>) -> Result<Registered, Error> {
        let shared = Arc::new(Shared {
            desired: Mutex::new(self.desired()),
            drain: Mutex::default(),
            check: Mutex::default(),
            changed: Notify::new(),
            stopped: watch::Sender::new(false),
            was_removed: AtomicBool::new(false),
            shutdown_delay_s: AtomicI64::new(DEFAULT_SHUTDOWN_DELAY_S),
            ending: Mutex::default(),
            may_be_anothers: AtomicBool::new(first.is_err() && !self.takeover),
            failure: Mutex::default(),
            has_new_failure: Notify::new(),
            client: self.client.clone(),
        });
        shared.set_shutdown_delay(first.as_ref().map_or(0, |first| first.shutdown_delay_s));
        self.client.lifecycle().adopt(shared.clone()).await?;
        // A shutdown that began during the request may have missed this instance.
        if self.client.lifecycle().is_shutting_down() {
            return shared.close().await.and(Err(Error::Closed));
        }

        // Use separate tasks, so that a blocking health check does not delay heartbeats.
        shared.spawn(keep_registered(shared.clone(), first, self.takeover));
        shared.set_check(self.check);
        Ok(Registered { shared })
    }
}

/// A registered instance. Others can find it for as long as this value exists. If it is dropped
/// without [`Registered::deregister`], the instance counts as lost after its TTL. If a panic drops it, the
/// instance is removed as failed.
#[must_use = "the instance is lost when this is dropped"]
pub struct Registered {
    shared: Arc<Shared>,
}

impl Drop for Registered {
    fn drop(&mut self) {
        let was_stopped = self.shared.stopped.send_replace(true);
        if std::thread::panicking() && !was_stopped {
            self.shared.ending.lock().failure = "the work panicked".to_owned();
            // If the panic ends the process first, the instance is lost, which is a failure too.
            self.shared.client.pool().spawn(self.shared.clone().close().map(drop));
        }
    }
}

struct Shared {
    desired: Mutex<Desired>,
    /// The drain that this process has requested.
    drain: Mutex<Option<Drain>>,
    /// Ends the current health check.
    check: Mutex<Option<AbortHandle>>,
    /// Wakes the heartbeat task before the next heartbeat is due.
    changed: Notify,
    /// Ends the heartbeats and checks.
    stopped: watch::Sender<bool>,
    /// Someone else has deregistered the instance.
    was_removed: AtomicBool,
    shutdown_delay_s: AtomicI64,
    /// What the deregistration says about the work.
    ending: Mutex<DeregisterRequest>,
    /// The instance is not registered yet, and another process may have its id.
    may_be_anothers: AtomicBool,
    /// The reason that was last logged since the instance was registered.
    failure: Mutex<Option<Error>>,
    has_new_failure: Notify,
    client: Client,
}

/// The data that the registry should have about the instance.
#[derive(Clone)]
struct Desired {
    registration: Registration,
    health: Health,
    note: String,
}

impl Registered {
    /// Sets the instance's health and an explanatory note, and reports them in an immediate
    /// heartbeat. The values are kept if the instance has to register again.
    pub fn set_health(&self, health: Health, note: impl Into<String>) {
        let note = note.into();
        self.shared.set_health(&mut self.shared.desired.lock(), health, note);
    }

    /// Applies `change` to the registration and publishes the result atomically. Changes to the
    /// service, id and incarnation are ignored. Fails if another process has taken the id.
    pub async fn update(&self, change: impl FnOnce(&mut Registration)) -> Result<(), Error> {
        self.publish(|desired| change(&mut desired.registration)).await
    }

    /// Replaces the description, the health and the check by those of `instance`, without leaving
    /// the registry. Otherwise like [`Registered::update`]. An instance with a check is starting
    /// again, unless [`Instance::health`] is called after [`Instance::check`].
    pub async fn reconfigure(&self, instance: Instance) -> Result<(), Error> {
        let Instance { registration, health, check, .. } = instance;
        let change = |desired: &mut Desired| {
            *desired = Desired { registration, health, note: String::new() };
            self.shared.set_check(check);
        };
        self.publish(change).await
    }

    async fn publish(&self, change: impl FnOnce(&mut Desired)) -> Result<(), Error> {
        let desired = {
            let mut desired = self.shared.desired.lock();
            let previous = desired.registration.clone();
            change(&mut desired);

            // Keep the identity. The sequence number lets the server ignore delayed updates.
            desired.registration.service = previous.service;
            desired.registration.id = previous.id;
            desired.registration.incarnation = previous.incarnation;
            desired.registration.sequence = previous.sequence + 1;
            desired.clone()
        };

        let response = self.shared.client.admin().register(desired.register_request()).await;
        // The TTL may be shorter now. The response to a heartbeat sets the new interval.
        self.shared.changed.notify_one();
        if is_registered(&response?, &desired.registration) {
            return Ok(());
        }

        let (service, id) = desired.identity();
        Err(Error::refused(format!(
            "instance {id} of {service} was deregistered or taken over by another process"
        )))
    }

    /// Drains this instance: it receives no new work from now on. Finish the remaining work, then
    /// call [`Registered::deregister`]. Fails if another process has taken the id.
    pub async fn drain(&self, deadline: Duration) -> Result<(), Error> {
        let drain = Drain { deadline_s: whole_seconds(deadline).max(1), ..Drain::default() };
        let force = false;
        self.shared.send_drain(drain.clone(), force).await?;

        // Kept so that the drain can be restored if the registry loses the instance.
        *self.shared.drain.lock() = Some(drain);
        Ok(())
    }

    /// Waits until another process has taken the id, [`Registered::error`] has ended the registration, or
    /// the client is closed. From then on this instance sends no heartbeats.
    pub async fn replaced(&self) {
        let mut stopped = self.shared.stopped.subscribe();
        // This cannot fail, as the sender lives as long as `self`.
        let _ = stopped.wait_for(|stopped| *stopped).await;
    }

    /// Waits for a new reason why the instance cannot be kept registered. It keeps trying. Cancel-safe.
    pub async fn next_failure(&self) -> Error {
        loop {
            self.shared.has_new_failure.notified().await;
            if let Some(error) = self.shared.failure.lock().clone() {
                return error;
            }
        }
    }

    /// Returns whether [`Registered::replaced`] has completed because someone else deregistered the
    /// instance.
    pub fn was_removed(&self) -> bool {
        self.shared.was_removed.load(Ordering::Relaxed)
    }

    /// Returns the error that has ended the registration. Its reason is [`WRONG_CLUSTER`].
    pub fn error(&self) -> Option<Error> {
        self.shared.failure.lock().clone().filter(|error| error.reason() == WRONG_CLUSTER)
    }

    /// Returns the time for which callers may still use the instance after its deregistration, as the
    /// server has told it.
    pub fn shutdown_delay(&self) -> Duration {
        seconds(self.shared.shutdown_delay_s.load(Ordering::Relaxed))
    }

    /// Removes the instance, and waits for the [`Registered::shutdown_delay`]. Close its port afterwards.
    pub async fn leave(self) -> Result<(), Error> {
        self.withdraw().await?;
        tokio::time::sleep(self.shutdown_delay()).await;
        Ok(())
    }

    /// Declares that the work is complete, so that the service is not reported as stopped after the
    /// deregistration.
    pub fn finish(&self) {
        self.shared.ending.lock().finished = true;
    }

    /// Removes the instance from the registry at once.
    pub async fn deregister(self) -> Result<(), Error> {
        self.withdraw().await
    }

    /// Removes the instance like [`Registered::deregister`], but can be repeated after a failure.
    pub async fn withdraw(&self) -> Result<(), Error> {
        self.shared.clone().close().await
    }
}

impl Resource for Shared {
    /// Stops the heartbeats and checks immediately. The returned future deregisters the instance.
    fn close(self: Arc<Self>) -> BoxFuture<'static, Result<(), Error>> {
        self.stopped.send_replace(true);
        // The call would also remove the instance of an earlier process.
        if self.may_be_anothers.load(Ordering::Relaxed) {
            return Box::pin(async { Ok(()) });
        }

        let (service, id) = self.desired.lock().identity();
        let incarnation = self.desired.lock().registration.incarnation;
        let request = DeregisterRequest { service, id, incarnation, ..self.ending.lock().clone() };
        let send = |channel, request| async move { registry(channel).deregister(request).await };
        Box::pin(async move {
            let response = self.client.call(Retry::Stateless, request, send).await?;
            self.set_shutdown_delay(response.shutdown_delay_s);
            Ok(())
        })
    }

    fn ask_to_stop(&self) -> bool {
        self.client.lifecycle().is_shutting_down()
    }

    /// Drains the instance in the background, with retries until it is deregistered.
    fn wind_down(self: Arc<Self>, grace: Duration) {
        let deadline_s = whole_seconds(grace).clamp(1, DRAIN_MAX_S);
        self.drain.lock().get_or_insert(Drain { deadline_s, ..Drain::default() });

        self.clone().spawn(async move {
            let mut backoff = Backoff::default();
            while let Err(error) = self.restore_drain().await {
                tracing::debug!(%error, "cannot drain the instance; retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        });
    }
}

impl Desired {
    fn identity(&self) -> (String, String) {
        (self.registration.service.clone(), self.registration.id.clone())
    }

    /// Returns a request that registers this data without replacing another process's instance.
    fn register_request(&self) -> RegisterRequest {
        RegisterRequest {
            registration: Some(with_machine(self.registration.clone())),
            health: self.health.into(),
            note: self.note.clone(),
            takeover: false,
        }
    }

    fn heartbeat(&self) -> HeartbeatRequest {
        let (service, id) = self.identity();
        let incarnation = self.registration.incarnation;
        let health = self.health.into();
        let note = self.note.clone();
        HeartbeatRequest {
            heartbeats: vec![Heartbeat { service, id, incarnation, health, note, confirmed: true }],
        }
    }
}

/// Returns whether `response` shows that this process owns the instance: `registration` was either
/// accepted, or superseded by a newer update from the same process.
fn is_registered(response: &RegisterResponse, registration: &Registration) -> bool {
    let stored = response.instance.as_ref().and_then(|instance| instance.registration.as_ref());
    let is_same_incarnation = stored.is_some_and(|stored| stored.incarnation == registration.incarnation);
    match response.outcome() {
        RegisterOutcome::Registered => true,
        RegisterOutcome::Superseded => is_same_incarnation,
        RegisterOutcome::AlreadyRegistered | RegisterOutcome::Deregistered | RegisterOutcome::Unspecified => {
            false
        }
    }
}

impl Shared {
    /// Ends the current health check, and starts `check`.
    fn set_check(self: &Arc<Self>, check: Option<Check>) {
        let (handle, abort) = AbortHandle::new_pair();
        if let Some(previous) = self.check.lock().replace(handle.clone()) {
            previous.abort();
        }
        let Some(check) = check else { return };

        let shared = self.clone();
        let report = move |result: CheckResult| {
            // A check is replaced under this lock, so a late result cannot apply to its successor.
            let mut desired = shared.desired.lock();
            if !handle.is_aborted() {
                shared.set_health(&mut desired, result.health, result.note);
            }
        };
        self.spawn(Abortable::new(check.run(report), abort).map(drop));
    }

    fn set_health(&self, desired: &mut Desired, health: Health, note: String) {
        desired.health = health;
        desired.note = note;
        self.changed.notify_one();
    }

    /// Logs a new reason why the instance is not registered. All outages count as one reason.
    fn report(&self, error: Error) {
        let reason = |error: &Error| matches!(error, Error::Refused { .. }).then(|| error.to_string());
        let previous = self.failure.lock().replace(error.clone());
        if error != Error::Closed && previous.as_ref().map(reason) != Some(reason(&error)) {
            let (service, id) = self.desired.lock().identity();
            tracing::warn!(service, id, %error, "cannot keep the instance registered");
            self.has_new_failure.notify_one();
        }
    }

    /// Ends the registration if the client is stranded, and returns whether it has.
    fn ends_stranded(&self) -> bool {
        let Some(error) = self.client.pool().pin.stranded() else { return false };
        let (service, id) = self.desired.lock().identity();
        report(format!("instance {id} of {service} is no longer registered: {error}"));
        *self.failure.lock() = Some(error);
        self.stopped.send_replace(true);
        true
    }

    /// Keeps the figure of a response, unless it has none.
    fn set_shutdown_delay(&self, delay_s: i64) {
        if delay_s > 0 {
            self.shutdown_delay_s.store(delay_s, Ordering::Relaxed);
        }
    }

    /// Sleeps for `pause`, then makes the next heartbeat due at once.
    async fn trigger_heartbeat_after(&self, pause: Duration) {
        tokio::time::sleep(pause).await;
        self.changed.notify_one();
    }

    /// Repeats this process's drain request, if any, after the instance had to register again.
    async fn restore_drain(&self) -> Result<(), Error> {
        let Some(drain) = self.drain.lock().clone() else { return Ok(()) };

        // The drain was accepted before, or the process ends anyway. So the policy's minimum of
        // instances must not refuse it.
        let force = true;
        self.send_drain(drain, force).await
    }

    async fn send_drain(&self, drain: Drain, force: bool) -> Result<(), Error> {
        let (service, id) = self.desired.lock().identity();
        let incarnation = self.desired.lock().registration.incarnation;
        let request = SetInstanceRequest { force, ..drain_request(service, id, drain) };
        send_drain(&self.client, request, Some(incarnation)).await
    }

    /// Stops the heartbeats and checks, and wakes [`Registered::replaced`].
    fn mark_replaced(&self) {
        let (service, id) = self.desired.lock().identity();
        tracing::warn!(service, id, "the instance was deregistered or replaced");
        self.stopped.send_replace(true);
    }

    /// Runs a task until the registration is stopped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stopped = self.stopped.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = task => {}
            }
        });
    }
}
