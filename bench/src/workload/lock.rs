//! Acquires and releases Tenure's locks. Each client has its own, or all compete for a few, which
//! measures how fast a lock passes from one holder to the next, or how fast readers share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use tenure_proto::tenure::v1::acquire_lock_response::Outcome as Acquired;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, AcquireLockResponse, LockMode, LockSpec, ReleaseLockRequest, ReleaseLockResponse,
    release_lock_response,
};

use crate::failure::Failure;
use crate::grpc::{Method, decode};
use crate::outcome::Outcome;
use crate::run::{Caller, Ticket};
use crate::session::Session;
use crate::workload::lease;

const ACQUIRE: &str = "/tenure.v1.Locks/Acquire";
const RELEASE: &str = "/tenure.v1.Locks/Release";
const OWNER_ID: &str = "bench";
/// TTL in seconds. It is longer than any run, so that no lease needs a renewal.
const TTL_S: i64 = 3_600;

#[derive(Args, Clone, Debug)]
pub(crate) struct Lock {
    /// Number of locks that the clients contend for; 0 gives each client its own
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) names: u32,

    /// Hold the locks in shared mode
    #[arg(long)]
    pub(crate) readers: bool,
}

impl Lock {
    /// Measures cycles of acquiring and releasing a lock. Each client has its own lease, which is
    /// revoked afterwards.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let leases = lease::grant_many(session, &connections, session.load.clients, TTL_S).await?;

        // `--names 0` gives each client its own lock.
        let lock_count = if self.names == 0 { session.load.clients } else { self.names as usize };
        let held_flags: Vec<Arc<AtomicBool>> = (0..lock_count).map(|_| Arc::default()).collect();
        let callers = session.callers(&connections, |connection, index| Locker {
            acquire: connection.method(ACQUIRE),
            release: connection.method(RELEASE),
            mode: if self.readers { LockMode::Shared } else { LockMode::Exclusive },
            name: format!("bench-lock-{}", index % lock_count),
            lease: leases[index],
            is_held: held_flags[index % lock_count].clone(),
        });

        let measured = session.drive("lock", callers).await?;
        lease::revoke_many(session, &connections, leases).await?;

        let kind = if self.readers { "readers" } else { "lock" };
        let name = if self.names == 0 { kind.to_owned() } else { format!("{kind}-on-{lock_count}") };
        let mut outcome = Outcome::from_requests(session, name, measured);
        outcome.unit = "holds";
        Ok(outcome)
    }
}

struct Locker {
    acquire: Method,
    release: Method,
    mode: LockMode,
    name: String,
    lease: i64,
    /// A caller in this program holds the lock, so the server must not grant it to another one.
    is_held: Arc<AtomicBool>,
}

impl Caller for Locker {
    /// Acquires the lock, checks mutual exclusion, and releases it.
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        let spec = LockSpec { name: self.name.clone(), mode: self.mode.into(), ..LockSpec::default() };
        let request = AcquireLockRequest {
            locks: vec![spec],
            session_id: self.lease,
            owner_id: OWNER_ID.to_owned(),
            ..AcquireLockRequest::default()
        };
        let response: AcquireLockResponse = decode(self.acquire.call(&request).await?)?;
        let (Acquired::Granted, [grant]) = (response.outcome(), &response.grants[..]) else {
            return Err(Failure::wrong_response(format!("the lock was not granted: {response:?}")));
        };

        let mut request =
            ReleaseLockRequest { name: self.name.clone(), token: grant.token, ..Default::default() };
        if self.mode == LockMode::Exclusive {
            self.check_exclusive().await?;
        } else {
            // As in the libraries, naming the owner saves a search among the holders.
            request.session_id = self.lease;
            request.owner_id = OWNER_ID.to_owned();
        }

        let response: ReleaseLockResponse = decode(self.release.call(&request).await?)?;
        match response.outcome() {
            release_lock_response::Outcome::Released => Ok("hold"),
            other => Err(Failure::wrong_response(format!("a grant ended before its release: {other:?}"))),
        }
    }
}

impl Locker {
    /// Fails if another caller in this process holds the same lock at the same time.
    async fn check_exclusive(&self) -> Result<(), Failure> {
        let was_held = self.is_held.swap(true, Ordering::SeqCst);
        if was_held {
            return Err(Failure::wrong_response(format!("lock {} has two holders at once", self.name)));
        }

        // Yield, so that a second holder would get a chance to run and see the flag.
        tokio::task::yield_now().await;
        self.is_held.store(false, Ordering::SeqCst);
        Ok(())
    }
}
