//! Grants and revokes leases in turn. Other workloads also get their leases from this module.

use tenure_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest};

use crate::failure::Failure;
use crate::grpc::{Connection, Method, decode};
use crate::outcome::Outcome;
use crate::paths::{LEASE_GRANT, LEASE_REVOKE};
use crate::run::{Caller, Ticket};
use crate::session::Session;

const TTL_S: i64 = 60;

pub(crate) async fn run(session: &Session) -> Result<Outcome, Failure> {
    let connections = session.connect().await?;
    let callers = session.callers(&connections, |connection, _| LeaseCaller {
        grant: connection.method(LEASE_GRANT),
        revoke: connection.method(LEASE_REVOKE),
        held: None,
    });

    let measured = session.drive("lease", callers).await?;
    Ok(Outcome::from_requests(session, "lease", measured))
}

struct LeaseCaller {
    grant: Method,
    revoke: Method,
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
                let granted = grant(&mut self.grant, TTL_S).await?;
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
    let grant_one =
        async |connection: &Connection, _| Ok(grant(&mut connection.method(LEASE_GRANT), ttl).await?.id);
    session.prepare("granting", count as u64, connections, grant_one).await
}

/// Revokes the leases as fast as possible.
pub(crate) async fn revoke_many(
    session: &Session,
    connections: &[Connection],
    ids: Vec<i64>,
) -> Result<(), Failure> {
    let revoke = async |connection: &Connection, number| {
        connection.method(LEASE_REVOKE).call(&LeaseRevokeRequest { id: ids[number as usize] }).await.map(drop)
    };
    session.prepare("revoking", ids.len() as u64, connections, revoke).await.map(drop)
}
