//! Registers instances and sends their heartbeats, many per message. It measures the cost of a
//! heartbeat and the number of log entries, which should be close to zero in the steady state.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Heartbeat, HeartbeatRequest, HeartbeatResponse, RegisterRequest, RegisterResponse,
    Registration, heartbeat_result, register_response,
};

use crate::failure::Failure;
use crate::grpc::{Connection, Incoming, Outgoing, decode};
use crate::outcome::{Metric, Outcome};
use crate::run::{Caller, Limit, Ticket};
use crate::session::Session;
use crate::status;

const REGISTER: &str = "/tenure.v1.Registry/Register";
const HEARTBEAT: &str = "/tenure.v1.Registry/Heartbeat";
const DEREGISTER: &str = "/tenure.v1.Registry/Deregister";

const SERVICES: u32 = 100;
const HEARTBEATS_PER_MESSAGE: usize = 500;

#[derive(Args, Clone, Debug)]
pub(crate) struct Registry {
    /// Number of instances to register
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) instances: u32,

    /// Time to live of the instances in seconds
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(i64).range(2..=86_400))]
    pub(crate) ttl: i64,
}

impl Registry {
    /// Registers the instances, measures their heartbeats, and deregisters them.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        // The server refuses the incarnations that an earlier run has deregistered.
        let incarnation = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        let instances: Vec<Heartbeat> =
            (0..self.instances).map(|number| self.heartbeat(number, incarnation)).collect();
        let register = async |connection: &Connection, number| {
            self.register(connection, &instances[number as usize]).await
        };
        session.prepare("registering", instances.len() as u64, &connections, register).await?;

        let messages: Arc<[HeartbeatRequest]> = instances
            .chunks(HEARTBEATS_PER_MESSAGE)
            .map(|chunk| HeartbeatRequest { heartbeats: chunk.to_vec() })
            .collect();

        // Renew all instances once before the measurement, because the first ones were registered
        // long ago.
        let one_round = Limit {
            total: Some(messages.len() as u64),
            duration: Duration::from_mins(10),
            warmup: Duration::ZERO,
            rate: None,
        };
        self.send(session, &connections, &messages, "warming up", one_round).await?;

        // By default, each instance sends three heartbeats per TTL, as the client libraries do.
        let interval_s = self.ttl as f64 / 3.0;
        let default_rate = Some(messages.len() as f64 / interval_s);
        let limit = Limit { rate: session.load.limit.rate.or(default_rate), ..session.load.limit.clone() };
        let start_index = status::log_end(&session.endpoints).await?.index;
        let mut outcome = self.send(session, &connections, &messages, "registry", limit).await?;
        let end_index = status::log_end(&session.endpoints).await?.index;
        self.add_results(&mut outcome, messages.len() as u64, end_index - start_index);

        let deregister = async |connection: &Connection, number| {
            let Heartbeat { service, id, .. } = instances[number as usize].clone();
            // Incarnation 0 matches any incarnation.
            connection
                .method(DEREGISTER)
                .call(&DeregisterRequest { service, id, incarnation: 0, ..Default::default() })
                .await
                .map(drop)
        };
        session.prepare("deregistering", instances.len() as u64, &connections, deregister).await?;
        Ok(outcome)
    }

    /// Makes `outcome` count heartbeats instead of messages, and adds the log's growth and the
    /// server's CPU usage. It takes `messages_per_round` messages to renew every instance once.
    fn add_results(&self, outcome: &mut Outcome, messages_per_round: u64, log_entries: u64) {
        outcome.operations = outcome.operations * u64::from(self.instances) / messages_per_round;
        outcome.unit = "heartbeats";

        let seconds = outcome.usage.elapsed.as_secs_f64().max(1e-9);
        outcome.extra_metrics = vec![
            Metric::neutral("instances", "", f64::from(self.instances)),
            Metric::lower("log entries", "/s", log_entries as f64 / seconds),
        ];
        if let Some(server) = outcome.usage.server {
            let cpu_percent = server.cpu.as_secs_f64() / seconds * 100.0;
            outcome.extra_metrics.push(Metric::lower("CPU", "% of a core", cpu_percent));
        }
    }

    /// Returns the heartbeat of instance `number`, whose ID is a distinct address in 10.0.0.0/8.
    fn heartbeat(&self, number: u32, incarnation: i64) -> Heartbeat {
        let [_, high, middle, low] = number.to_be_bytes();
        Heartbeat {
            service: format!("bench-{}", number % SERVICES),
            id: format!("10.{high}.{middle}.{low}:8080"),
            incarnation,
            ..Heartbeat::default()
        }
    }

    /// Sends the messages round-robin, on one stream per caller, until `limit` is reached.
    async fn send(
        &self,
        session: &Session,
        connections: &[Connection],
        messages: &Arc<[HeartbeatRequest]>,
        label: &'static str,
        limit: Limit,
    ) -> Result<Outcome, Failure> {
        let mut callers = Vec::new();
        for index in 0..session.load.clients.min(messages.len()) {
            let (outgoing, incoming) =
                connections[index % connections.len()].method(HEARTBEAT).open().await?;
            callers.push(HeartbeatSender { outgoing, incoming, messages: messages.clone() });
        }

        let run = session.begin(label, limit);
        let tasks = run.spawn(callers);
        let measured = run.finish(tasks, async {}).await?;
        Ok(Outcome::from_requests(session, label, measured))
    }

    async fn register(&self, connection: &Connection, instance: &Heartbeat) -> Result<(), Failure> {
        let registration = Registration {
            service: instance.service.clone(),
            id: instance.id.clone(),
            incarnation: instance.incarnation,
            version: "1.0.0".to_owned(),
            zone: "a".to_owned(),
            ttl_s: self.ttl,
            ..Registration::default()
        };

        // An earlier run may have left the instance registered.
        let request =
            RegisterRequest { registration: Some(registration), takeover: true, ..Default::default() };
        let response: RegisterResponse = decode(connection.method(REGISTER).call(&request).await?)?;
        match response.outcome() {
            register_response::Outcome::Registered => Ok(()),
            other => Err(Failure::wrong_response(format!("{} was not registered: {other:?}", instance.id))),
        }
    }
}

struct HeartbeatSender {
    outgoing: Outgoing,
    incoming: Incoming,
    messages: Arc<[HeartbeatRequest]>,
}

impl Caller for HeartbeatSender {
    /// Sends the ticket's message of heartbeats. Fails unless every instance is reported as alive.
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        let message = &self.messages[ticket.number as usize % self.messages.len()];
        self.outgoing.send(message)?;

        let ended = || Failure::disconnected("the server ended the stream of heartbeats");
        let response: HeartbeatResponse = decode(self.incoming.next().await?.ok_or_else(ended)?)?;
        let is_alive = |result: &tenure_proto::tenure::v1::HeartbeatResult| {
            result.outcome() == heartbeat_result::Outcome::Alive
        };
        if response.results.len() != message.heartbeats.len() || !response.results.iter().all(is_alive) {
            return Err(Failure::wrong_response(
                "a heartbeat result is missing or reports an unknown instance",
            ));
        }
        Ok("message")
    }
}
