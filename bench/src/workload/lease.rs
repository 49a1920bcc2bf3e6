//! Grants and revokes leases in turn. Other workloads also get their leases from this module.

use std::sync::{Arc, Mutex};

use clap::Args;
use tenure_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest};

use crate::failure::Failure;
use crate::grpc::{Connection, Method, decode};
use crate::outcome::Outcome;
use crate::paths::{LEASE_GRANT, LEASE_REVOKE};
use crate::run::{Caller, Ticket};
use crate::session::Session;

#[derive(Args, Clone, Debug)]
pub(crate) struct Lease {
    /// Time to live of the leases in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000))]
    pub(crate) ttl: i64,
}

impl Default for Lease {
    fn default() -> Self {
        Self { ttl: 60 }
    }
}

impl Lease {
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let callers = session.callers(&connections, |connection, _| LeaseCaller {
            grant: connection.method(LEASE_GRANT),
            revoke: connection.method(LEASE_REVOKE),
            ttl: self.ttl,
            held: None,
        });

        let measured = session.drive("lease", callers).await?;
        Ok(Outcome::from_requests(session, "lease", measured))
    }
}

struct LeaseCaller {
    grant: Method,
    revoke: Method,
    ttl: i64,
    held: Option<i64>,
}

impl Caller for LeaseCaller {
    /// Alternates between granting a lease and revoking it.
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        match self.held.take() {
            Some(id) => {
                self.revoke.call(&LeaseRevokeRequest { id }).await?;
                Ok("revoke")
            }
            None => {
                let granted = grant(&mut self.grant, self.ttl).await?;
                self.held = Some(granted.id);
                Ok("grant")
            }
        }
    }
}

/// Grants a lease of `ttl` seconds, with an ID chosen by the server.
pub(crate) async fn grant(method: &mut Method, ttl: i64) -> Result<LeaseGrantResponse, Failure> {
    let granted: LeaseGrantResponse = decode(method.call(&LeaseGrantRequest { ttl, id: 0 }).await?)?;
    if granted.id == 0 || granted.ttl < ttl {
        return Err(Failure::wrong_response(format!("invalid grant for a TTL of {ttl} s: {granted:?}")));
    }
    Ok(granted)
}

/// Grants `count` leases of `ttl` seconds as fast as possible, and returns their IDs.
pub(crate) async fn grant_many(
    session: &Session,
    connections: &[Connection],
    count: usize,
    ttl: i64,
) -> Result<Vec<i64>, Failure> {
    let ids = Arc::new(Mutex::new(Vec::with_capacity(count)));
    let new_caller =
        |connection: &Connection, _| Granter { grant: connection.method(LEASE_GRANT), ttl, ids: ids.clone() };
    session.prepare("granting", count as u64, connections, new_caller).await?;
    Ok(std::mem::take(&mut *ids.lock().expect("the mutex is not poisoned")))
}

/// Revokes the leases as fast as possible.
pub(crate) async fn revoke_many(
    session: &Session,
    connections: &[Connection],
    ids: Vec<i64>,
) -> Result<(), Failure> {
    let count = ids.len() as u64;
    let ids = Arc::new(ids);
    let new_caller =
        |connection: &Connection, _| Revoker { revoke: connection.method(LEASE_REVOKE), ids: ids.clone() };
    session.prepare("revoking", count, connections, new_caller).await.map(drop)
}

struct Granter {
    grant: Method,
    ttl: i64,
    ids: Arc<Mutex<Vec<i64>>>,
}

impl Caller for Granter {
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        let id = grant(&mut self.grant, self.ttl).await?.id;
        self.ids.lock().expect("the mutex is not poisoned").push(id);
        Ok("grant")
    }
}

struct Revoker {
    revoke: Method,
    ids: Arc<Vec<i64>>,
}

impl Caller for Revoker {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        self.revoke.call(&LeaseRevokeRequest { id: self.ids[ticket.number as usize] }).await?;
        Ok("revoke")
    }
}
