//! Acquires and releases locks. Each client has its own, or all compete for a few, which measures
//! how fast a lock passes from one holder to the next, or how fast readers share it. It uses Tenure's
//! own service if the server has it, otherwise etcd's equivalent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, ValueEnum};
use tenure_proto::tenure::v1::acquire_lock_response::Outcome as Acquired;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, AcquireLockResponse, InspectLockRequest, LockMode, LockSpec, ReleaseLockRequest,
    ReleaseLockResponse, release_lock_response,
};
use tenure_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

use crate::failure::Failure;
use crate::grpc::{Connection, Method, decode};
use crate::outcome::Outcome;
use crate::run::{Caller, Ticket};
use crate::session::Session;
use crate::workload::lease;

const ACQUIRE: &str = "/tenure.v1.Locks/Acquire";
const RELEASE: &str = "/tenure.v1.Locks/Release";
const INSPECT: &str = "/tenure.v1.Locks/Inspect";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const OWNER_ID: &str = "bench";
/// TTL in seconds. It is longer than any run, so that no lease needs a renewal.
const TTL_S: i64 = 3_600;

#[derive(Args, Clone, Debug)]
pub(crate) struct Lock {
    /// Number of locks that the clients contend for; 0 gives each client its own
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) names: u32,

    /// Hold the locks in shared mode, which only tenure.v1.Locks has
    #[arg(long, conflicts_with = "service")]
    pub(crate) readers: bool,

    /// Lock service to use
    #[arg(long, value_enum, default_value_t = Service::Any)]
    pub(crate) service: Service,
}

/// Lock services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Service {
    /// tenure.v1.Locks if the server supports it, otherwise v3lockpb.Lock
    Any,
    /// tenure.v1.Locks
    Tenure,
    /// v3lockpb.Lock
    Etcd,
}

impl Lock {
    /// Measures cycles of acquiring and releasing a lock. Each client has its own lease, which is
    /// revoked afterwards.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let uses_tenure_api = match self.service {
            Service::Tenure => true,
            Service::Etcd => false,
            Service::Any => self.readers || has_tenure_service(&connections[0]).await?,
        };
        let leases = lease::grant_many(session, &connections, session.load.clients, TTL_S).await?;

        // `--names 0` gives each client its own lock.
        let lock_count = if self.names == 0 { session.load.clients } else { self.names as usize };
        let held_flags: Vec<Arc<AtomicBool>> = (0..lock_count).map(|_| Arc::default()).collect();
        let callers = session.callers(&connections, |connection, index| Locker {
            acquire: connection.method(if uses_tenure_api { ACQUIRE } else { LOCK }),
            release: connection.method(if uses_tenure_api { RELEASE } else { UNLOCK }),
            uses_tenure_api,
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

/// Probes for `tenure.v1.Locks` with a read-only call.
async fn has_tenure_service(connection: &Connection) -> Result<bool, Failure> {
    let request = InspectLockRequest { name: "bench-lock-0".to_owned(), limit: 1 };
    match connection.method(INSPECT).call(&request).await {
        Ok(_) => Ok(true),
        Err(failure) if failure.code == "Unimplemented" => Ok(false),
        Err(failure) => Err(failure),
    }
}

struct Locker {
    acquire: Method,
    release: Method,
    uses_tenure_api: bool,
    mode: LockMode,
    name: String,
    lease: i64,
    /// A caller in this program holds the lock, so the server must not grant it to another one.
    is_held: Arc<AtomicBool>,
}

impl Caller for Locker {
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        if self.uses_tenure_api { self.cycle_tenure_lock().await } else { self.cycle_etcd_lock().await }
    }
}

impl Locker {
    /// Acquires the lock through `tenure.v1.Locks`, checks mutual exclusion, and releases it.
    async fn cycle_tenure_lock(&mut self) -> Result<&'static str, Failure> {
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

    /// Acquires the lock through `v3lockpb.Lock`, checks mutual exclusion, and releases it.
    async fn cycle_etcd_lock(&mut self) -> Result<&'static str, Failure> {
        let request = LockRequest { name: self.name.clone().into(), lease: self.lease };
        let LockResponse { key, .. } = decode(self.acquire.call(&request).await?)?;
        self.check_exclusive().await?;
        self.release.call(&UnlockRequest { key }).await?;
        Ok("hold")
    }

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
