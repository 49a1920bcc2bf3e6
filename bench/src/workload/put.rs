//! Puts random keys of the key space.

use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::PutRequest;

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Method};
use crate::outcome::Outcome;
use crate::paths::PUT;
use crate::run::{Caller, Ticket};
use crate::session::Session;

pub(crate) async fn run(session: &Session) -> Result<Outcome, Failure> {
    let connections = session.connect().await?;
    let measured = session.drive("put", putters(session, &connections)).await?;
    Ok(Outcome::from_requests(session, "put", measured))
}

pub(crate) fn putters(session: &Session, connections: &[Connection]) -> Vec<Putter> {
    let values = session.values();
    session.callers(connections, |connection, index| Putter::new(session, connection, index, values.clone()))
}

pub(crate) struct Putter {
    method: Method,
    keys: Keys,
    values: Values,
    rng: SmallRng,
}

impl Putter {
    /// Creates caller number `index` of the session.
    pub(crate) fn new(session: &Session, connection: &Connection, index: usize, values: Values) -> Self {
        let keys = session.keys.clone();
        let rng = session.rng(index);
        Self { method: connection.method(PUT), keys, values, rng }
    }
}

impl Caller for Putter {
    async fn step(&mut self, _: Ticket) -> Result<&'static str, Failure> {
        let key = self.keys.random(&mut self.rng);
        let value = self.values.random(&mut self.rng);
        self.method.call(&PutRequest { key, value, ..Default::default() }).await?;
        Ok("put")
    }
}
