//! Locks: acquires a lock, holds it while the holder's code runs, and releases it afterwards. The
//! server keeps the queue and decides on grants. The client chooses the id of an acquisition, so
//! that a repeated request continues at the same position in the queue.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_proto::tenure::v1::acquire_lock_response::Outcome;
use tenure_proto::tenure::v1::acquisition::State as ReportedState;
use tenure_proto::tenure::v1::convert_lock_response::Outcome as ConvertOutcome;
use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, CheckLockTokenRequest, ConvertLockRequest, InspectLockRequest, InspectLockResponse,
    LockGrant, LockMode, LockSpec,
};
use tonic::Request;

use super::deadlock::EnclosingHolders;
use crate::api::lease;
use crate::api::stubs::{acquire_lock, locks};
use crate::connection::backoff::Backoff;
use crate::connection::client::{Client, Retry};
use crate::connection::clock::{Moment, whole_seconds};
use crate::connection::error::Error;
use crate::holder::acquisition::{ACQUISITION_ENDED, Acquisition, Identity, Kind};
use crate::holder::held::Held;
use crate::holder::nesting;
use crate::holder::session::{Session, with_process_labels};
use crate::holder::waiter::{ReplaceableSession, SessionSource, Wait};

/// Maximum time that one request waits for the grant; then another one is sent. This bounds the
/// delay after a connection has died silently.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Minimum time that a request waits, because 0 would leave the queue.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// A named lock, or a number of its permits, with the options of the acquisition.
///
/// ```no_run
/// # async fn step() {}
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let lock = client.lock("jobs/nightly");
/// lock.run(|held| async move {
///     for _ in 0..10 {
///         held.check()?;
///         step().await;
///         // Fails if this client no longer holds the lock.
///         held.kv().put("jobs/nightly/progress", "one more").await?;
///     }
///     Ok(())
/// })
/// .await?
/// # }
/// ```
#[derive(Clone)]
#[must_use = "the lock is not acquired until `acquire` or `run` is called"]
pub struct Lock {
    client: Client,
    spec: LockSpec,
    delay_s: Option<i64>,
    labels: BTreeMap<String, String>,
    ttl: Duration,
    session: SessionSource,
    outer_sessions: Vec<i64>,
}

impl Lock {
    pub(crate) fn new(client: Client, name: impl Into<String>) -> Lock {
        let spec = LockSpec { name: name.into(), ..LockSpec::default() };
        Lock {
            client,
            spec,
            delay_s: None,
            labels: BTreeMap::new(),
            ttl: Duration::from_secs(15),
            session: SessionSource::Own,
            outer_sessions: Vec::new(),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn name(&self) -> &str {
        &self.spec.name
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.spec.mode() == LockMode::Exclusive
    }

    /// Acquires the lock in shared mode, together with other shared holders.
    pub fn shared(mut self) -> Lock {
        self.spec.mode = LockMode::Shared.into();
        self
    }

    /// Uses the lock as a semaphore with `capacity` permits, and requests `permits` of them. Pass a
    /// capacity of 0 to use the lock's existing capacity.
    pub fn permits(mut self, permits: u32, capacity: u32) -> Lock {
        self.spec = LockSpec { mode: LockMode::Permits.into(), permits, capacity, ..self.spec };
        self
    }

    /// Sets the lock delay: if this holder is lost, the lock is granted to others only after this
    /// time. Use it for work that no guard protects. It is rounded up to whole seconds.
    pub fn delay(mut self, delay: Duration) -> Lock {
        self.delay_s = Some(whole_seconds(delay));
        self
    }

    /// Adds a label, which is shown when the lock is inspected.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Lock {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the TTL of the lock's session: how long others wait if this process dies. The default
    /// is 15 s. Has no effect with [`Lock::session`].
    pub fn ttl(mut self, ttl: Duration) -> Lock {
        self.ttl = ttl;
        self
    }

    /// Holds the lock with an existing session instead of opening a new one.
    pub fn session(mut self, session: &Session) -> Lock {
        self.session = SessionSource::Fixed(session.clone());
        self
    }

    /// Uses an existing session, which a wait with a time limit replaces after an outage.
    pub fn replaceable_session(mut self, session: &ReplaceableSession) -> Lock {
        self.session = SessionSource::Replaceable(session.clone());
        self
    }

    /// Declares sessions that keep their grants until the caller has finished, such as the session
    /// of a parent process. If one of these sessions blocks the lock, acquiring fails with the
    /// reason [`DEADLOCK`](crate::DEADLOCK) instead of waiting forever.
    pub fn nested_in(mut self, sessions: impl IntoIterator<Item = i64>) -> Lock {
        self.outer_sessions.extend(sessions);
        self
    }

    /// Waits for the lock without a time limit, runs `work`, and releases the lock when `work` has
    /// returned, has panicked or was dropped. If the lock is lost, [`Held::lost`] returns, and
    /// `work` has [`Held::time_to_stop`] to return. After that its future is dropped.
    ///
    /// Locks are not reentrant. If `work` waits without a timeout for a conflicting grant of the
    /// same lock, that wait fails with the reason [`DEADLOCK`](crate::DEADLOCK).
    pub async fn run<T, F, A>(&self, work: F) -> Result<T, Error>
    where
        F: FnOnce(Held) -> A,
        A: Future<Output = T>,
    {
        self.acquire().await?.run(work).await
    }

    /// Waits for the lock without a time limit. If the future is dropped, the client leaves the
    /// queue. Acquiring the lock again while holding the returned [`Locked`] is not detected as a
    /// deadlock, because that value can move to another task.
    pub async fn acquire(&self) -> Result<Locked, Error> {
        self.acquire_with_timeout(None).await?.ok_or_else(|| Error::refused("an unlimited wait timed out"))
    }

    /// Acquires the lock if it is available now. Returns `None` if it is not.
    pub async fn try_acquire(&self) -> Result<Option<Locked>, Error> {
        self.acquire_with_timeout(Some(Duration::ZERO)).await
    }

    /// Waits for the lock for at most `wait`. Returns `None` if it was not granted in that time.
    /// The limit covers connecting, opening the session, and outages that end the session. If the
    /// cluster is still unavailable then, that error is returned.
    pub async fn acquire_within(&self, wait: Duration) -> Result<Option<Locked>, Error> {
        self.acquire_with_timeout(Some(wait)).await
    }

    /// Returns the lock's holders, its queue, and what the waiters wait for.
    pub async fn inspect(&self) -> Result<InspectLockResponse, Error> {
        let request = InspectLockRequest { name: self.spec.name.clone(), limit: 0 };
        let send = |channel, request| async move { locks(channel).inspect(request).await };
        self.client.call(Retry::Stateless, request, send).await
    }

    /// Returns whether `token` belongs to a current holder. The read is linearizable.
    pub async fn check_token(&self, token: i64) -> Result<bool, Error> {
        let request = CheckLockTokenRequest { name: self.spec.name.clone(), token, ..Default::default() };
        Ok(self.client.admin().check_lock_token(request).await?.current)
    }

    /// Waits for the lock, or returns `None` after `limit`.
    pub(crate) async fn acquire_with_timeout(
        &self,
        limit: Option<Duration>,
    ) -> Result<Option<Locked>, Error> {
        self.acquire_in_turn(Wait::new(limit), limit.is_some()).await
    }

    /// Waits for the lock without a limit, also through outages.
    pub(crate) async fn acquire_patiently(&self) -> Result<Option<Locked>, Error> {
        let has_limit = false;
        self.acquire_in_turn(Wait::patient(), has_limit).await
    }

    /// Waits behind this client's earlier requests for the lock, and then in the lock's queue. A request
    /// under another grant does not wait in the process, where a deadlock would not be detected.
    async fn acquire_in_turn(&self, wait: Wait, has_limit: bool) -> Result<Option<Locked>, Error> {
        let place = self.client.lines().join(&self.spec.name);
        let _turn = if nesting::enclosing().is_empty() { place.turn(wait.deadline).await } else { None };

        let acquire = |session| self.acquire_in(session, wait, has_limit);
        self.session.wait(&self.client, Kind::Lock, self.ttl, wait, acquire).await
    }

    /// Waits for the lock in one session. If the server ends the request or the grant before the
    /// caller receives the lock, joins the queue again.
    async fn acquire_in(
        &self,
        session: Session,
        wait: Wait,
        has_limit: bool,
    ) -> Result<Option<Locked>, Error> {
        let owns_session = self.session.is_own();

        let mut backoff = Backoff::default();
        loop {
            let spare_owner = session.core().ledger.lock().spare_owners.pop();
            let owner = spare_owner.unwrap_or_else(|| format!("{:016x}", lease::new_id()));
            let identity =
                Identity { session: session.clone(), kind: Kind::Lock, name: self.spec.name.clone(), owner };
            let enclosing = EnclosingHolders::of(&identity, &self.outer_sessions, has_limit);
            let mut acquisition = Acquisition::begin(identity.clone(), owns_session).await?;

            let granted = tokio::select! {
                biased;
                loss = session.lost() => Err(session.core().error(loss)),
                granted = self.wait_for_grant(&mut acquisition, wait) => granted,
                error = enclosing.detect_deadlock(&identity) => Err(error),
            };
            match granted {
                Ok(Some(grant)) => {
                    // `accept` fails if the grant has ended before the response arrived.
                    if let Ok(held) = acquisition.accept(grant.token, grant.guard) {
                        return Ok(Some(Locked { held, acquisition, unconfirmed: None }));
                    }
                }
                Ok(None) => {
                    // The wait timed out. If leaving the queue fails, a background task retries.
                    let _ = acquisition.end().await;
                    return Ok(None);
                }
                Err(error) if error.reason() == ACQUISITION_ENDED => {}
                // The request itself may have revealed that the session is lost.
                Err(error) => return session.check().and(Err(error)),
            }

            // The acquisition ended before the caller could use it.
            session.check()?;
            acquisition.discard().await;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Long-polls until the lock is granted, or returns `None` after `wait`. Retries transient
    /// errors until then; the caller must cancel this future if the session is lost. Records in
    /// `acquisition` if a busy lock has left nothing on the server to clean up.
    async fn wait_for_grant(
        &self,
        acquisition: &mut Acquisition,
        wait: Wait,
    ) -> Result<Option<LockGrant>, Error> {
        self.client.rule_out_split().await?;

        let deadline = wait.deadline;
        let request = self.acquire_request(acquisition, deadline);
        let attempts = AtomicU32::new(0);
        let client = acquisition.session().restrict(&wait.limit_calls(&self.client))?;
        let mut backoff = Backoff::default();

        loop {
            // If a report already shows the grant, the request only fetches it and need not wait.
            let core = acquisition.session().core();
            let reported = acquisition.reported_state(&core.ledger.lock());
            let wait_limit = if reported == Some(ReportedState::Granted) { WAIT_MIN } else { WAIT_MAX };
            let max_wait = deadline.since(Moment::now()).min(wait_limit);
            let wait_until = Moment::now().after(max_wait);

            // Each attempt waits only for the time that remains.
            let send = |channel, mut request: Request<AcquireLockRequest>| {
                attempts.fetch_add(1, Ordering::Relaxed);
                if request.get_ref().keep_place {
                    let wait = wait_until.since(Moment::now()) + WAIT_MIN;
                    request.get_mut().wait_ms = i64::try_from(wait.as_millis()).ok();
                }
                acquire_lock(channel, request)
            };
            let response = tokio::select! {
                biased;
                response = client.call_with_wait(max_wait, Retry::Idempotent, request.clone(), send) => response,
                () = wait_until_dequeued(acquisition, reported), if request.keep_place => continue,
            };

            let has_time = Moment::now() < deadline;
            match response {
                Ok(mut response) => match response.outcome() {
                    Outcome::Granted => {
                        self.client.rule_out_split().await?;
                        acquisition.is_owner_reusable = attempts.into_inner() == 1;
                        return Ok(response.grants.pop());
                    }
                    Outcome::Queued | Outcome::Unspecified if has_time => {}
                    outcome => {
                        // A BUSY response leaves no state on the server. Cleanup is still needed
                        // after a retry, because an earlier attempt may yet be granted.
                        acquisition.is_absent_on_server =
                            outcome == Outcome::Busy && attempts.into_inner() == 1;
                        return Ok(None);
                    }
                },
                Err(error) if error.is_transient() && has_time => {
                    tokio::time::sleep(backoff.next_delay()).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Builds the request for `acquisition`. It joins the queue only if `deadline` has not passed.
    fn acquire_request(&self, acquisition: &Acquisition, deadline: Moment) -> AcquireLockRequest {
        AcquireLockRequest {
            locks: vec![self.spec.clone()],
            session_id: acquisition.session().id(),
            owner_id: acquisition.identity.owner.clone(),
            // 0 tries once without queueing. With `keep_place`, each attempt sets its own wait.
            wait_ms: Some(0),
            delay_s: self.delay_s,
            keep_place: Moment::now() < deadline,
            labels: with_process_labels(self.labels.clone()),
            acquisition_id: acquisition.id(),
            notify: false,
            has_deadline: deadline < Moment::now().after(Duration::MAX),
        }
    }
}

/// Waits until a session report shows that the acquisition has left the queue. `reported` is the
/// last state that the caller saw. This lets the caller retry a stalled acquire request.
async fn wait_until_dequeued(acquisition: &Acquisition, mut reported: Option<ReportedState>) {
    let dequeued = acquisition.session().core().wait_for(|ledger| {
        let previous = std::mem::replace(&mut reported, acquisition.reported_state(ledger));
        (reported != previous && reported != Some(ReportedState::Waiting)).then_some(())
    });
    dequeued.await;
}

/// A held lock, which dereferences to [`Held`]. Call [`Locked::release`] to release it, or drop it
/// to release it in the background. Release even a lost lock once the work has stopped; otherwise
/// the next holder has to wait for the TTL.
#[must_use = "the lock is released when this is dropped"]
pub struct Locked {
    held: Held,
    acquisition: Acquisition,
    /// A conversion whose outcome is unknown, because it failed or was cancelled.
    unconfirmed: Option<LockMode>,
}

impl Deref for Locked {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl Locked {
    /// Returns the handle that [`Lock::run`] passes to the holder's code.
    pub fn held(&self) -> Held {
        self.held.clone()
    }

    /// Waits until another client asks the holder to release the lock. The holder decides whether
    /// to comply.
    pub async fn release_requested(&self) -> ReleaseRequested {
        self.grant().wait_for(|status| status.release_requested.clone()).await
    }

    /// Downgrades an exclusive lock to shared mode, keeping the fencing token. Treat the lock as
    /// shared as soon as this method is called, even if the call fails or is cancelled.
    pub async fn downgrade(&mut self) -> Result<(), Error> {
        self.convert(LockMode::Shared).await.map(|_| ())
    }

    /// Makes a shared grant exclusive. Returns false, and changes nothing, if there are other
    /// holders.
    ///
    /// On success the grant has a new fencing token, so guarded writes through handles obtained
    /// earlier from [`Locked::held`] fail.
    pub async fn upgrade(&mut self) -> Result<bool, Error> {
        self.convert(LockMode::Exclusive).await
    }

    /// Converts the grant to `mode`. Returns false if other holders prevent that.
    async fn convert(&mut self, mode: LockMode) -> Result<bool, Error> {
        // If the previous conversion's outcome is unknown, repeat that conversion first. Otherwise
        // its delayed request could undo the new conversion.
        if let Some(earlier) = self.unconfirmed.filter(|earlier| *earlier != mode) {
            self.send_conversion(earlier).await?;
        }
        self.send_conversion(mode).await
    }

    /// Asks the server to convert the lock to `mode`, and stores the resulting grant. Returns false
    /// if other holders prevent the conversion. Fails if the grant has ended; if the server reports
    /// that, also ends it locally.
    async fn send_conversion(&mut self, mode: LockMode) -> Result<bool, Error> {
        self.check()?;

        // Recorded before sending, because the request may take effect even if this call fails.
        self.unconfirmed = Some(mode);
        self.acquisition.is_owner_reusable = false;
        self.grant().update(|status| status.upgrade_sent |= mode == LockMode::Exclusive);

        let request = ConvertLockRequest {
            name: self.name().to_owned(),
            token: self.token(),
            mode: mode.into(),
            session_id: self.session().id(),
            owner_id: self.identity().owner.clone(),
        };
        let send = |channel, request| async move { locks(channel).convert(request).await };
        let response = tokio::select! {
            response = self.session().core().client.call(Retry::Idempotent, request, send) => response?,
            error = self.lost() => return Err(error),
        };
        self.unconfirmed = None;

        let outcome = response.outcome();
        if outcome == ConvertOutcome::NotCurrent {
            self.held.end("the grant has ended");
        } else if let Some(grant) = response.grant {
            self.held = self.acquisition.accept(grant.token, grant.guard)?;
        }

        self.check()?;
        Ok(outcome != ConvertOutcome::Busy)
    }

    /// Runs `work` and then releases the lock, like [`Lock::run`] after the lock was acquired.
    pub async fn run<T, F, A>(self, work: F) -> Result<T, Error>
    where
        F: FnOnce(Held) -> A,
        A: Future<Output = T>,
    {
        let result = self.held.run_guarded(|| work(self.held.clone())).await;
        // The work is done even if no member responds. The lock is then released in the background.
        let _ = self.release().await;
        result
    }

    /// Releases the lock and atomically grants it to the next waiter. A later grant of the same
    /// lock is never affected. If the call fails or is cancelled, a background task retries for as
    /// long as the session lasts.
    pub async fn release(self) -> Result<(), Error> {
        self.acquisition.end().await
    }
}
