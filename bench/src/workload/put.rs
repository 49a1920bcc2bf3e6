//! Puts random keys of the key space, or all keys in order.

use clap::Args;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::PutRequest;

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Method};
use crate::outcome::Outcome;
use crate::paths::PUT;
use crate::run::{Caller, Ticket};
use crate::session::Session;

#[derive(Args, Clone, Debug)]
pub(crate) struct Put {
    /// Write the keys sequentially, wrapping around, instead of randomly
    #[arg(long)]
    pub(crate) sequential: bool,
}

impl Put {
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let values = session.values();
        let order = if self.sequential { KeyOrder::Sequential } else { KeyOrder::Random };
        let callers = session.callers(&connections, |connection, index| {
            Putter::new(session, connection, index, values.clone(), order)
        });

        let measured = session.drive("put", callers).await?;
        Ok(Outcome::from_requests(session, if self.sequential { "put-sequential" } else { "put" }, measured))
    }
}

/// The order in which keys are written.
#[derive(Clone, Copy)]
pub(crate) enum KeyOrder {
    Random,
    Sequential,
}

pub(crate) struct Putter {
    method: Method,
    keys: Keys,
    values: Values,
    rng: SmallRng,
    order: KeyOrder,
}

impl Putter {
    /// Creates caller number `index` of the session.
    pub(crate) fn new(
        session: &Session,
        connection: &Connection,
        index: usize,
        values: Values,
        order: KeyOrder,
    ) -> Self {
        let keys = session.keys.clone();
        let rng = session.rng(index);
        Self { method: connection.method(PUT), keys, values, rng, order }
    }
}

impl Caller for Putter {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        let key = match self.order {
            KeyOrder::Random => self.keys.random(&mut self.rng),
            KeyOrder::Sequential => self.keys.key(ticket.number),
        };
        let value = self.values.random(&mut self.rng);
        self.method.call(&PutRequest { key, value, ..Default::default() }).await?;
        Ok("put")
    }
}
