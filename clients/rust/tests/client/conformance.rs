//! Replays the cases of `clients/conformance`, which all client libraries share.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_client::proto::tenure::v1::{BreakLockRequest, ElectionPolicy, ElectionPolicyRequest, Guard};
use tenure_client::{CheckTimes, Client, Error, Held, Kv, Lock, Locked, Registered, Resolver, Session, Term};
use tenure_harness::Cluster;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A candidate that leads until it is told to resign.
struct RunningCandidate {
    elected: Option<oneshot::Receiver<Term>>,
    resign: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

/// Does the steps of one case.
struct CaseRunner {
    cluster: Cluster,
    /// Distinguishes the names of this case from those of others.
    case_number: usize,
    ttl: Duration,
    clients: HashMap<String, (Client, Session)>,
    locks: HashMap<String, Locked>,
    held: HashMap<String, Held>,
    waiting: HashMap<String, JoinHandle<Result<Locked, Error>>>,
    tokens: HashMap<String, i64>,
    candidates: HashMap<String, RunningCandidate>,
    /// The behaviour of each client's rank function, as the latest step has set it.
    ranks: HashMap<String, watch::Sender<Value>>,
    instances: HashMap<String, Registered>,
    resolvers: HashMap<String, Resolver>,
    /// Result of the instances' health checks.
    is_passing: Arc<AtomicBool>,
    /// Time of the latest fault.
    last_fault_at: Instant,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_conformance_cases_pass() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance/cases.json");
    let cases: Vec<Value> = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();

    let mut runner = CaseRunner::new(Cluster::start(3), 0, Duration::ZERO);
    // This library acquires one lock per call.
    let has_several_locks =
        |case: &Value| case["steps"].as_array().unwrap().iter().any(|step| step["locks"].is_array());
    for case in cases.iter().filter(|case| !has_several_locks(case)).step_by(tenure_harness::size(4, 1)) {
        eprintln!("{}", case["name"]);
        let ttl = Duration::from_secs(case["ttl"].as_u64().unwrap_or(15));
        runner = CaseRunner::new(runner.cluster, runner.case_number + 1, ttl);
        for step in case["steps"].as_array().unwrap() {
            runner.run_step(step).await;
        }
    }
}

fn text<'a>(step: &'a Value, field: &str) -> &'a str {
    step[field].as_str().unwrap_or_default()
}

fn time_limit(step: &Value) -> Duration {
    Duration::from_secs_f64(step["within"].as_f64().unwrap())
}

impl CaseRunner {
    fn new(cluster: Cluster, case_number: usize, ttl: Duration) -> CaseRunner {
        CaseRunner {
            cluster,
            case_number,
            ttl,
            clients: HashMap::new(),
            locks: HashMap::new(),
            held: HashMap::new(),
            waiting: HashMap::new(),
            tokens: HashMap::new(),
            candidates: HashMap::new(),
            ranks: HashMap::new(),
            instances: HashMap::new(),
            resolvers: HashMap::new(),
            is_passing: Arc::default(),
            last_fault_at: Instant::now(),
        }
    }

    async fn run_step(&mut self, step: &Value) {
        let name = text(step, "client").to_owned();
        if !name.is_empty() && !self.clients.contains_key(&name) {
            let client = Client::connect(&self.cluster.endpoints().join(",")).unwrap();
            let session = client.session(self.ttl).await.unwrap();
            self.clients.insert(name.clone(), (client, session));
        }

        match text(step, "do") {
            "acquire" => self.acquire(&name, step).await,
            "begin to wait" => self.start_waiting(name, step).await,
            "granted" => {
                let waiting = self.waiting.remove(&name).unwrap();
                let locked = timeout(time_limit(step), waiting).await.unwrap().unwrap().unwrap();
                self.record_grant(&name, locked, false);
            }
            "write" => {
                let result = self.guarded_kv(&name, step).put(self.scoped_name("written"), &name).await;
                assert_eq!(
                    matches!(result, Err(Error::Stale(_))),
                    text(step, "expect") == "stale",
                    "{result:?}"
                );
            }
            "check" => {
                assert_eq!(self.held[&name].check().is_ok(), text(step, "expect") == "held");
            }
            "lost" => {
                let remaining = time_limit(step).saturating_sub(self.last_fault_at.elapsed());
                let error = timeout(remaining, self.held[&name].lost()).await.unwrap();
                assert!(error.to_string().contains(text(step, "because")), "{error}");
            }
            "release" => self.locks.remove(&name).unwrap().release().await.unwrap(),
            "fault" => self.inject_fault(step).await,
            "lead" | "begin to stand" => self.start_candidate(name, step).await,
            "set rank" => drop(self.ranks[&name].send_replace(step["rank"].clone())),
            "elected" => {
                let elected = self.candidates.get_mut(&name).unwrap().elected.take().unwrap();
                timeout(time_limit(step), elected).await.unwrap().unwrap();
            }
            "resign" => {
                let running = self.candidates.remove(&name).unwrap();
                running.resign.send(()).unwrap();
                running.task.await.unwrap().unwrap();
            }
            "leader" => {
                let election = self.clients[&name].0.election(self.scoped_name(text(step, "election")));
                let response = election.leader().await.unwrap();
                let value =
                    response.term.filter(|_| !response.vacant).map(|term| term.value).unwrap_or_default();
                assert_eq!(value, text(step, "expect"));
            }
            "register" => self.register(name, step).await,
            "set check" => self.set_check(step),
            "deregister" => self.instances.remove(&name).unwrap().deregister().await.unwrap(),
            "found" => self.wait_for_instances(&name, step).await,
            other => panic!("unknown step {other}"),
        }
    }

    async fn register(&mut self, name: String, step: &Value) {
        let registry = self.clients[&name].0.registry();
        let instance = registry.instance(self.scoped_name(text(step, "service")), &name);
        let mut instance = instance.endpoint("", "h", 80);

        if !text(step, "check").is_empty() {
            self.set_check(step);
            let times = CheckTimes { every: Duration::from_millis(100), ..CheckTimes::default() };
            let is_passing = self.is_passing.clone();
            instance = instance.check(times, move || {
                let passes = is_passing.load(Ordering::Relaxed);
                async move { if passes { Ok(()) } else { Err("no database") } }
            });
        }

        self.instances.insert(name, instance.register().await.unwrap());
    }

    fn set_check(&self, step: &Value) {
        self.is_passing.store(text(step, "check") == "passes", Ordering::Relaxed);
    }

    fn scoped_name(&self, name: &str) -> String {
        format!("{}/{name}", self.case_number)
    }

    fn lock(&self, client: &str, name: &str) -> Lock {
        let (client, session) = &self.clients[client];
        client.lock(self.scoped_name(name)).session(session)
    }

    /// Returns the keys under a client's own guard, or under the text of another's.
    fn guarded_kv(&self, client: &str, step: &Value) -> Kv {
        let Some(holder) = step["guard"].as_str() else { return self.held[client].kv() };
        let compare = tenure_recipes::guard::parse(&self.held[holder].guard().text).unwrap().pop();
        self.clients[client].0.kv().with_guard(&Guard { compare, ..Guard::default() })
    }

    fn record_grant(&mut self, client: &str, locked: Locked, shared: bool) {
        let previous_token = self.tokens.insert(locked.name().to_owned(), locked.token()).unwrap_or_default();
        assert!(shared || locked.token() > previous_token, "tokens must increase");
        self.held.insert(client.to_owned(), locked.held());
        self.locks.insert(client.to_owned(), locked);
    }

    async fn acquire(&mut self, client: &str, step: &Value) {
        let mut lock = self.lock(client, text(step, "lock"));
        let shared = step["shared"].as_bool().unwrap_or_default();
        if shared {
            lock = lock.shared();
        }
        if let Some((permits, capacity)) = step["permits"].as_u64().zip(step["of"].as_u64()) {
            lock = lock.permits(permits as u32, capacity as u32);
        }

        let locked = match step["wait"].as_f64() {
            Some(0.0) => lock.try_acquire().await,
            Some(wait) => lock.acquire_within(Duration::from_secs_f64(wait)).await,
            None => lock.acquire().await.map(Some),
        };
        let locked = locked.unwrap();

        assert_eq!(locked.is_some(), text(step, "expect") == "held");
        if let Some(locked) = locked {
            self.record_grant(client, locked, shared);
        }
    }

    async fn start_waiting(&mut self, client: String, step: &Value) {
        let lock = self.lock(&client, text(step, "lock"));
        let observed = lock.clone();
        self.waiting.insert(client, tokio::spawn(async move { lock.acquire().await }));

        while observed.inspect().await.unwrap().lock.unwrap().waiter_count < self.waiting.len() as i64 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn start_candidate(&mut self, client: String, step: &Value) {
        let election = self.clients[&client].0.election(self.scoped_name(text(step, "election")));
        let session = &self.clients[&client].1;
        let mut candidate = election.candidate(&client).value(text(step, "value")).session(session);
        if !step["rank"].is_null() {
            let (sender, rank) = watch::channel(step["rank"].clone());
            self.ranks.insert(client.clone(), sender);
            candidate = candidate.rank_with(move || {
                let mut rank = rank.clone();
                async move {
                    let rank = rank.wait_for(|rank| rank != "hangs").await.unwrap().clone();
                    if rank == "fails" { Err("no database") } else { Ok(rank.as_i64()) }
                }
            });
        }

        let (elected_sender, elected) = oneshot::channel();
        let (resign, resigned) = oneshot::channel();
        let lead = |term: Term| async move {
            let _ = elected_sender.send(term);
            let _ = resigned.await;
        };
        let task = tokio::spawn(async move { candidate.run(lead).await });
        let mut running = RunningCandidate { elected: Some(elected), resign, task };

        if text(step, "do") == "lead" {
            running.elected.take().unwrap().await.unwrap();
        } else {
            while election.leader().await.unwrap().candidates.is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        self.candidates.insert(client, running);
    }

    async fn wait_for_instances(&mut self, client: &str, step: &Value) {
        let count = step["count"].as_u64().unwrap() as usize;
        if !self.resolvers.contains_key(client) {
            let registry = self.clients[client].0.registry();
            let service = self.scoped_name(text(step, "service"));
            self.resolvers.insert(client.to_owned(), registry.resolve(&service).await.unwrap());
        }

        let resolver = self.resolvers.get_mut(client).unwrap();
        let resolved = async {
            while resolver.instances().len() != count {
                resolver.changed().await.unwrap();
            }
        };
        timeout(time_limit(step), resolved).await.unwrap();
    }

    async fn inject_fault(&mut self, step: &Value) {
        let arguments: Vec<&str> =
            step["words"].as_array().unwrap().iter().map(|argument| argument.as_str().unwrap()).collect();
        self.last_fault_at = Instant::now();

        let [action, target, ..] = arguments[..] else { panic!("{arguments:?}") };
        let name = target.trim_start_matches('$');
        match action {
            "break" => return self.break_lock(name, arguments[2]).await,
            "ranks" => return self.wait_for_ranks(name, arguments[2]).await,
            "settle" => return self.set_settling_period(name, arguments[2]).await,
            _ => {}
        }

        let indexes = match target {
            "all" => 0..3,
            "leader" => {
                let leader = self.cluster.leader().await;
                leader..leader + 1
            }
            index => {
                let index = index.parse().unwrap();
                index..index + 1
            }
        };

        for index in indexes {
            let member = &mut self.cluster.members[index];
            match action {
                "freeze" => member.freeze(),
                "thaw" => member.resume(),
                "kill" => member.kill(),
                "start" if member.is_running() => {}
                "start" => member.restart(),
                other => panic!("unknown fault {other}"),
            }
        }
    }

    async fn wait_for_ranks(&self, name: &str, expected: &str) {
        let election = self.clients["a"].0.election(self.scoped_name(name));
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let candidates = election.leader().await.unwrap().candidates;
            let eligible = candidates.iter().filter(|candidate| !candidate.ineligible);
            if eligible.map(|candidate| candidate.rank.to_string()).collect::<Vec<_>>().join(",") == expected
            {
                return;
            }
            assert!(Instant::now() < deadline, "expected {expected}: {candidates:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn set_settling_period(&self, name: &str, seconds: &str) {
        let set = Some(ElectionPolicy { settle_s: seconds.parse().unwrap(), ..ElectionPolicy::default() });
        let request = ElectionPolicyRequest { name: self.scoped_name(name), set };
        self.clients["a"].0.admin().election_policy(request).await.unwrap();
    }

    async fn break_lock(&self, name: &str, reason: &str) {
        let client = Client::connect(&self.cluster.endpoints().join(",")).unwrap();
        let name = self.scoped_name(name);
        let state = client.lock(&name).inspect().await.unwrap();
        let token = state.holders[0].token;

        let request =
            BreakLockRequest { name, token, reason: reason.to_owned(), ..BreakLockRequest::default() };
        assert!(client.admin().break_lock(request).await.unwrap().broken);
    }
}
