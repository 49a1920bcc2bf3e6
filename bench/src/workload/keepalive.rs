//! Renews many leases over few streams. Each stream has a window of renewals in flight, as in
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
use crate::run::{Run, Ticket};
use crate::session::Session;
use crate::workload::lease;

/// Number of leases, which are renewed round-robin on one stream per connection.
const LEASES: usize = 1000;
const TTL_S: i64 = 600;

#[derive(Args, Clone, Debug)]
pub(crate) struct Keepalive {
    /// Maximum number of renewals in flight per stream
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) window: u32,
}

impl Keepalive {
    /// Grants the leases, measures their renewals, and revokes them.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let leases = lease::grant_many(session, &connections, LEASES, TTL_S).await?;
        let streams = connections.len().min(leases.len());

        // Distribute the leases over the streams round-robin.
        let mut renewers = Vec::with_capacity(streams);
        for (index, connection) in connections.iter().take(streams).enumerate() {
            let assigned = leases.iter().skip(index).step_by(streams).copied().collect();
            let (outgoing, incoming) = connection.method(LEASE_KEEP_ALIVE).open().await?;
            renewers.push(Renewer::new(outgoing, incoming, assigned, self.window as usize));
        }

        let run = session.begin("keepalive", session.load.limit.clone());
        let mut tasks = JoinSet::new();
        for renewer in renewers {
            let run = run.clone();
            tasks.spawn(async move {
                if let Err(failure) = renewer.renew(&run).await {
                    run.record_failure(&failure);
                }
            });
        }

        let measured = run.finish(tasks, async {}).await?;
        lease::revoke_many(session, &connections, leases).await?;

        let mut outcome = Outcome::from_requests(session, "keepalive", measured);
        outcome.unit = "renewals";
        Ok(outcome)
    }
}

/// A stream and its leases.
struct Renewer {
    outgoing: Outgoing,
    incoming: Incoming,
    leases: Vec<i64>,
    index_by_id: HashMap<i64, usize>,
    /// Time at which the pending renewal of each lease was due.
    due: Vec<Option<Instant>>,
    in_flight: usize,
    window: usize,
    next: usize,
}

impl Renewer {
    fn new(outgoing: Outgoing, incoming: Incoming, leases: Vec<i64>, window: usize) -> Self {
        Self {
            outgoing,
            incoming,
            index_by_id: leases.iter().enumerate().map(|(index, id)| (*id, index)).collect(),
            due: vec![None; leases.len()],
            in_flight: 0,
            // Each lease has at most one renewal in flight.
            window: window.min(leases.len()),
            next: 0,
            leases,
        }
    }

    /// Keeps up to `window` renewals in flight until the run is over, then awaits their responses.
    async fn renew(mut self, run: &Arc<Run>) -> Result<(), Failure> {
        // A ticket is kept across iterations, because responses may arrive before it is due.
        let mut ticket = None;
        let mut is_finished = false;

        loop {
            if ticket.is_none() && !is_finished && self.in_flight < self.window {
                ticket = run.next_ticket();
                is_finished = ticket.is_none();
            }
            if is_finished && self.in_flight == 0 {
                return Ok(());
            }

            tokio::select! {
                biased;
                response = self.incoming.next(), if self.in_flight > 0 => {
                    let ended = || Failure::disconnected("the server ended the keepalive stream");
                    let response = response?.ok_or_else(ended)?;
                    self.handle_response(decode(response)?, run);
                }
                () = wait(run, ticket), if ticket.is_some() => {
                    if let Some(ticket) = ticket.take() {
                        self.send(ticket)?;
                    }
                }
            }
        }
    }

    /// Sends a renewal for the next idle lease. An idle lease always exists, because the number of
    /// renewals in flight is below the number of leases.
    fn send(&mut self, ticket: Ticket) -> Result<(), Failure> {
        while self.due[self.next].is_some() {
            self.next = (self.next + 1) % self.leases.len();
        }
        self.due[self.next] = Some(ticket.due);
        self.in_flight += 1;
        self.outgoing.send(&LeaseKeepAliveRequest { id: self.leases[self.next] })
    }

    /// Records the latency of the matching renewal, or a failure if the lease no longer exists.
    fn handle_response(&mut self, response: LeaseKeepAliveResponse, run: &Run) {
        let due = self.index_by_id.get(&response.id).and_then(|index| self.due[*index].take());
        let Some(due) = due else {
            let text = format!("unexpected keepalive response for lease {:x}", response.id);
            return run.record_failure(&Failure::wrong_response(text));
        };

        self.in_flight -= 1;
        if response.ttl > 0 {
            run.record("renewal", due);
        } else {
            let text = format!("lease {:x} expired early", response.id);
            run.record_failure(&Failure::wrong_response(text));
        }
    }
}

/// Waits until the ticket is due. Takes an `Option`, because `select!` also evaluates the
/// expressions of disabled branches.
async fn wait(run: &Run, ticket: Option<Ticket>) {
    if let Some(ticket) = ticket {
        run.wait_until_due(ticket).await;
    }
}
