//! The Rust client of Tenure. One [`Client`] connects to a cluster. It gives access to keys and
//! values, watches, leases and sessions, which work with any etcd v3 server, and to Tenure's own
//! locks, elections and registry.
//!
//! ```no_run
//! # async fn example() -> Result<(), tenure_client::Error> {
//! use tenure_client::Client;
//!
//! let client = Client::connect("127.0.0.1:2379")?;
//! client.kv().put("hello", "world").await?;
//! let found = client.kv().get("hello").await?;
//! assert_eq!(found.first().unwrap().value, "world");
//! # Ok(())
//! # }
//! ```
//!
//! Run a job in one process at a time:
//!
//! ```no_run
//! # async fn work() {}
//! # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
//! client.lock("jobs/nightly").run(|held| async move {
//!     tokio::select! {
//!         () = work() => println!("done"),
//!         error = held.lost() => println!("stopped: {error}"),
//!     }
//! }).await
//! # }
//! ```
//!
//! [`Lock::once_per`] also keeps the job from starting twice in one period, and
//! [`Lock::schedule`] runs it at the times of a crontab expression.
//!
//! The whole crate guarantees:
//!
//! - A call is sent to one member after another until one responds or the timeout passes. A write
//!   with an unknown outcome is sent again only if it is idempotent.
//! - A session's locks, terms and keys may be relied on until [`Session::remaining`] is zero. That
//!   deadline uses this machine's own clock, which also runs during suspend, and counts from the
//!   *sending* of the last confirmed renewal. A holder therefore stops before the server grants its
//!   lock to others.
//! - A lock or term is released after its code has ended, never before: also after a loss, a panic
//!   or a dropped future. A release that fails is retried for as long as the session lives.
//! - No session, watch or login is carried over to a cluster with another ID, such as a recovered
//!   one. Calls in flight then fail with the reason [`CLUSTER_CHANGED`], and later ones work.
//! - While the endpoints lead to two clusters, requests for grants fail with [`TWO_CLUSTERS`].
//! - The crate starts no threads. Sessions, registrations and similar objects have tasks that end
//!   when they are dropped, or with [`Client::close`]. Code that blocks the runtime stops renewals.
//!
//! The crate logs through `tracing`, and [`Client::connection_events`] reports sessions that are
//! suspended or lost. A proxy in front of the cluster must pass gRPC or plain TCP.
//!
//! The source has four groups of modules. Each uses only those below it:
//!
//! ```text
//! recipes      locks, elections, jobs and the registry
//! holder       sessions and grants, and how long they may be relied on
//! api          the server's calls: keys, watches, leases, members, users and administration
//! connection   members, retries, authentication, TLS and errors
//! ```

mod api;
mod connection;
mod holder;
mod recipes;

use std::collections::BTreeMap;
use std::time::Duration;

/// The protocol's messages, some of which appear in this crate's types.
pub use tenure_proto as proto;
/// The changes of one revision, as a watch reports them.
pub use tenure_proto::mvccpb::Change;

/// An event of an election, as [`Observer`] reports it.
pub use tenure_proto::tenure::v1::election_event::Event as ObserverEvent;

/// The parts of [`Options::tls`].
#[cfg(feature = "tls")]
pub use tonic::transport::{Certificate, ClientTlsConfig, Identity};

pub use api::admin::{Admin, ResponseStream};
pub use api::key::end_of_prefix;
pub use api::kv::{Delete, Found, Get, Kv, Put};
pub use api::lease::{LeaseTtl, Leases};
pub use api::members::Members;
pub use api::txn::{Outcome, Txn, when};
pub use api::users::Users;
pub use api::watch::{Watch, WatchBuilder};
pub use connection::address::url as endpoint_url;
pub use connection::availability::Availability;
pub use connection::client::{Client, MemberStatus};
pub use connection::clock::whole_seconds;
pub use connection::dialer::connect_to_address;
pub use connection::error::{CLUSTER_CHANGED, Error, TWO_CLUSTERS, WRONG_CLUSTER};
pub use connection::lifecycle::{ConnectionEvent, ConnectionState};
pub use connection::login::Channel;
pub use connection::options::Options;
#[doc(hidden)]
pub use connection::simulation;
#[cfg(feature = "tls")]
pub use connection::tls::TlsFiles;
pub use holder::held::Held;
pub use holder::session::Session;
pub use holder::state::{Loss, State};
pub use holder::waiter::ReplaceableSession;
pub use recipes::balance::Picked;
pub use recipes::check::{CheckResult, CheckTimes};
pub use recipes::deadlock::DEADLOCK;
pub use recipes::election::{Candidate, Election};
pub use recipes::lock::{Lock, Locked};
pub use recipes::observer::Observer;
pub use recipes::once::{
    INVALID_RUN, Once, OnceOutcome, Run, RunState, Runner, RunnerEvent, SLOT_IN_FUTURE, SLOT_IN_PAST,
    Schedule, Start, Started, slot_at,
};
pub use recipes::rank::Decline;
#[doc(hidden)]
pub use recipes::rank::FINAL_READING_MAX;
pub use recipes::registry::{ALREADY_REGISTERED, Instance, Registered, Registry};
pub use recipes::resolver::Resolver;
pub use recipes::term::Term;

impl Client {
    /// Returns access to keys and values.
    pub fn kv(&self) -> Kv {
        Kv::new(self.clone())
    }

    /// Prepares a watch of a key. [`WatchBuilder::prefix`] and [`WatchBuilder::to`] extend it to several
    /// keys.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> WatchBuilder {
        WatchBuilder::new(self.clone(), key)
    }

    pub fn leases(&self) -> Leases {
        Leases::new(self.clone())
    }

    pub fn members(&self) -> Members {
        Members::new(self.clone())
    }

    /// Returns access to users, roles and permissions.
    pub fn users(&self) -> Users {
        Users::new(self.clone())
    }

    /// Opens a session. `ttl` is how long others wait if this process dies, and how long the
    /// network may fail without the session being lost. It is rounded up to whole seconds. The
    /// server may grant a longer TTL.
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        Session::open(self, ttl, BTreeMap::new()).await
    }

    /// Opens a session with labels, which session listings show. `host` and `pid` are added.
    pub async fn labelled_session(
        &self,
        ttl: Duration,
        labels: BTreeMap<String, String>,
    ) -> Result<Session, Error> {
        Session::open(self, ttl, labels).await
    }

    /// Prepares an acquisition of the named lock. Sends no request yet.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        Lock::new(self.clone(), name)
    }

    /// Returns access to the named election. Sends no request yet.
    pub fn election(&self, name: impl Into<String>) -> Election {
        Election::new(self.clone(), name)
    }

    pub fn registry(&self) -> Registry {
        Registry::new(self.clone())
    }

    /// Returns access to the calls for operators.
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }
}
