//! Renews many leases over few streams. Each stream has a window of unanswered renewals, as in
//! clients with many leases.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use tenure_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::task::JoinSet;

use crate::failure::Failure;
use crate::grpc::{Incoming, Outgoing, decode};
use crate::outcome::Outcome;
use crate::paths::LEASE_KEEP_ALIVE;
use crate::run::{Run, Turn};
use crate::session::Session;
use crate::workload::lease;

#[derive(Args, Clone, Debug)]
pub(crate) struct Keepalive {
    /// Number of leases, renewed round-robin
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) leases: u32,

    /// Number of keepalive streams [default: one per connection]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) streams: Option<u32>,

    /// Maximum number of renewals in flight per stream
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) window: u32,

    /// Time to live of the leases in seconds
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000))]
    pub(crate) ttl: i64,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self { leases: 1000, streams: None, window: 16, ttl: 600 }
    }
}

impl Keepalive {
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let leases = lease::grant_many(session, &connections, self.leases as usize, self.ttl).await?;
        let streams =
            self.streams.map_or(session.load.connections, |streams| streams as usize).min(leases.len());

        let mut renewers = Vec::with_capacity(streams);
        for index in 0..streams {
            let assigned = leases.iter().skip(index).step_by(streams).copied().collect();
            let (outgoing, incoming) =
                connections[index % connections.len()].method(LEASE_KEEP_ALIVE).open().await?;
            renewers.push(Renewer::new(outgoing, incoming, assigned, self.window as usize));
        }

        let run = session.begin("keepalive", session.load.limit.clone());
        let mut tasks = JoinSet::new();
        for (caller_id, renewer) in renewers.into_iter().enumerate() {
            let run = run.clone();
            tasks.spawn(async move {
                if let Err(failure) = renewer.renew(&run, caller_id).await {
                    run.fail(caller_id, &failure);
                }
            });
        }

        let measured = run.finish(tasks, async {}).await?;
        lease::revoke_many(session, &connections, leases).await?;

        let mut outcome = Outcome::of_requests(session, "keepalive", measured);
        outcome.unit = "renewals";
        Ok(outcome)
    }
}

/// A stream and its leases.
struct Renewer {
    out: Outgoing,
    incoming: Incoming,
    leases: Vec<i64>,
    places: HashMap<i64, usize>,
    /// Time at which the unanswered renewal of each lease was due.
    due: Vec<Option<Instant>>,
    unanswered: usize,
    window: usize,
    next: usize,
}

impl Renewer {
    fn new(outgoing: Outgoing, incoming: Incoming, leases: Vec<i64>, window: usize) -> Self {
        Self {
            out: outgoing,
            incoming,
            places: leases.iter().enumerate().map(|(index, id)| (*id, index)).collect(),
            due: vec![None; leases.len()],
            unanswered: 0,
            window: window.min(leases.len()),
            next: 0,
            leases,
        }
    }

    async fn renew(mut self, run: &Arc<Run>, caller_id: usize) -> Result<(), Failure> {
        let mut ticket = None;
        let mut is_finished = false;

        loop {
            if ticket.is_none() && !is_finished && self.unanswered < self.window {
                ticket = run.turn();
                is_finished = ticket.is_none();
            }
            if is_finished && self.unanswered == 0 {
                return Ok(());
            }

            tokio::select! {
                            biased;
                            response = self.incoming.next(), if self.unanswered > 0 => {
                                let response = response?.ok_or_else(|| Failure::disconnected("the server ended the keepalive stream"))?;
                                self.answered(decode(response)?, run, caller_id);
                            }
                            () = wait(run, ticket), if ticket.is_some() => {
            if let Some(ticket) = ticket.take() {
                self.send(ticket)?;
            }
                            }
                        }
        }
    }

    /// Renews the next lease without an unanswered renewal. The window ensures that there is one.
    fn send(&mut self, ticket: Turn) -> Result<(), Failure> {
        while self.due[self.next].is_some() {
            self.next = (self.next + 1) % self.leases.len();
        }
        self.due[self.next] = Some(ticket.due);
        self.unanswered += 1;
        self.out.send(&LeaseKeepAliveRequest { id: self.leases[self.next] })
    }

    fn answered(&mut self, response: LeaseKeepAliveResponse, run: &Run, caller_id: usize) {
        let due = self.places.get(&response.id).and_then(|index| self.due[*index].take());
        let Some(due) = due else {
            return run.fail(
                caller_id,
                &Failure::wrong(format!("unexpected keepalive response for lease {:x}", response.id)),
            );
        };

        self.unanswered -= 1;
        if response.ttl > 0 {
            run.record(caller_id, "renewal", due);
        } else {
            run.fail(caller_id, &Failure::wrong(format!("lease {:x} expired early", response.id)));
        }
    }
}

async fn wait(run: &Run, ticket: Option<Turn>) {
    if let Some(ticket) = ticket {
        run.wait_until_due(ticket).await;
    }
}
