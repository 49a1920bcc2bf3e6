//! A store and its clients under the control of a test, which chooses what happens next. States are
//! values, so that a test can continue from each of them in every possible way.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use tenure_proto::mvccpb::KeyValue;

use super::cache::{Client, ClientCache};
use super::client::{Call, Gated, Outcome, Reply, Script, change_bytes, run_to_end};
use super::fingerprint::{Digest, Fingerprint};
use super::store::ModelStore;
use super::trace::{Trace, TraceEvent};

/// A possible next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Choice {
    /// The next call of this client is performed.
    Step(usize),
    /// The lease with this id ends.
    Expire(i64),
}

#[derive(Clone)]
pub struct SystemState {
    pub store: ModelStore,
    clients: Vec<Rc<Client>>,
    /// Leases that may end.
    pub expirable: Vec<i64>,
    expirations: usize,
    /// A session has ended, and the reconciler has not been notified yet.
    expiry_pending: bool,
    /// All requests and session ends that led to this state.
    pub trace: Trace,
    cache: Rc<RefCell<ClientCache>>,
    rules: Rc<Rules>,
}

/// Settings of an exploration.
#[derive(Clone, Default)]
pub struct Rules {
    /// Maximum number of `expirable` leases that end on a path.
    pub max_expirations: usize,
    /// Treats consecutive reads of a client as one step. This leaves far fewer paths, but omits
    /// those on which another client writes between two of the reads.
    pub atomic_reads: bool,
    /// Number of conflicts in a row at which a call changes its behaviour, if it has such a limit.
    /// A path on which a client reaches it is an error.
    pub max_conflicts: Option<u32>,
    pub obsolete: Option<IsObsolete>,
    /// Selects the changes that matter to a client; `None` selects all.
    pub relevant: Option<IsRelevant>,
    /// Clients remember only that a transaction succeeded, not its content.
    pub forget_txns: bool,
    pub planted: Option<Planted>,
}

/// Returns whether no client will read or depend on this key any more. The function tells which
/// clients, by number, have ended.
pub type IsObsolete = fn(&KeyValue, &dyn Fn(usize) -> bool) -> bool;

/// Returns whether a change of this key matters to a client, given by number, that has not been
/// notified of it yet.
pub type IsRelevant = fn(&KeyValue, usize) -> bool;
/// A planted bug: returns the store's response in place of the correct one.
pub type Planted = fn(&mut ModelStore, &Call) -> Option<Reply>;

impl SystemState {
    pub fn new(rules: Rules) -> SystemState {
        SystemState {
            store: ModelStore::default(),
            clients: Vec::new(),
            expirable: Vec::new(),
            expirations: 0,
            expiry_pending: false,
            trace: Trace::default(),
            cache: Rc::new(RefCell::new(ClientCache::new(rules.forget_txns))),
            rules: Rc::new(rules),
        }
    }

    /// Adds a client. If it is `must_finish`, it must end on every path.
    pub fn add_client<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        must_finish: bool,
        action: impl Fn(Gated) -> F + 'static,
    ) {
        let script: Script = Box::new(move |store| {
            let future = action(store);
            Box::pin(async move {
                let value = future.await;
                let text = format!("{value:?}");
                Outcome(Arc::new(value), text)
            })
        });

        let number = self.clients.len();
        let client = {
            let mut cache = self.cache.borrow_mut();
            // Clones of a state share the scripts. If another clone has added a client with this
            // number, the new client replaces it.
            cache.scripts.truncate(number);
            cache.scripts.push(script);
            if must_finish {
                cache.must_finish.insert(number);
            }
            cache.client(number, Vec::new())
        };

        self.clients.push(client);
        self.settle();
    }

    /// Opens a session and adds the client that owns it, which must end on every path. Once the
    /// client has ended, the session's end matters only if keys are still attached to it.
    pub fn add_session_client<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        session: i64,
        action: impl Fn(Gated) -> F + 'static,
    ) {
        self.open(session);
        self.cache.borrow_mut().owners.insert(session, self.clients.len());
        self.add_client(true, action);
    }

    /// Opens a session that may end.
    pub fn open(&mut self, session: i64) {
        self.store.execute(&Call::Grant(session));
        self.trace.add(TraceEvent::Prepared(Call::Grant(session)));
        self.expirable.push(session);
    }

    /// Runs a client to its end before the exploration begins.
    pub fn prepare<T: 'static, F: Future<Output = T> + 'static>(&mut self, action: impl Fn(Gated) -> F) -> T {
        run_to_end(&action, |request| {
            self.trace.add(TraceEvent::Prepared(request.clone()));
            self.store.execute(request).expect("a setup client must not wait")
        })
    }

    /// Adds a client that runs `action` whenever a session has ended, like the reconciler of a server.
    pub fn add_reconciler<F: Future<Output = ()> + 'static>(
        &mut self,
        action: impl Fn(Gated) -> F + 'static,
    ) {
        let action = Rc::new(action);
        self.add_client(false, move |store| {
            let action = action.clone();
            async move {
                loop {
                    store.checkpoint(&"nothing");
                    store.await_expiry().await;
                    action(store.clone()).await;
                }
            }
        });
    }

    /// Returns the important clients that have not ended.
    pub fn unfinished(&self) -> Vec<usize> {
        let cache = self.cache.borrow();
        cache.must_finish.iter().copied().filter(|client| !self.has_ended(*client)).collect()
    }

    /// Returns the result of a client, or `None` if it has not ended.
    pub fn outcome<T: Clone + 'static>(&self, client: usize) -> Option<T> {
        let Outcome(value, _) = self.clients[client].state.outcome.as_ref()?;
        value.downcast_ref::<T>().cloned()
    }

    pub fn choices(&self) -> Vec<Choice> {
        let steps = self.pending_calls().map(|(client, _)| Choice::Step(client)).collect::<Vec<_>>();
        // With no client left to act, the end of a session leads to no new behaviour.
        if steps.is_empty() && self.unfinished().is_empty() {
            return steps;
        }

        let may_expire = self.expirations < self.rules.max_expirations;
        let expirations = self.expirable().filter(|_| may_expire).map(Choice::Expire).collect::<Vec<_>>();
        steps.into_iter().chain(expirations).collect()
    }

    /// Returns the choices that must be followed to see every order of events. A transaction that
    /// will conflict whenever it is tried changes nothing, so it is enough to try it at once.
    pub fn reduced_choices(&self) -> Vec<Choice> {
        let must_conflict = |request: &Call| request.write_txn().is_some_and(|txn| self.must_conflict(txn));
        let conflicting = self.pending_calls().find(|(_, request)| must_conflict(request));
        conflicting.map_or_else(|| self.choices(), |(client, _)| vec![Choice::Step(client)])
    }

    /// Returns whether an important client has not ended although no client has a call to make.
    pub fn is_stuck(&self) -> bool {
        self.pending_calls().next().is_none() && !self.unfinished().is_empty()
    }

    /// Performs the client's next call. Returns false if it is not about to make one.
    pub fn step(&mut self, client: usize) -> bool {
        let has_call = self.pending_calls().any(|(caller, _)| caller == client);
        if has_call {
            self.apply(Choice::Step(client));
        }
        has_call
    }

    pub fn after(&self, choice: Choice) -> SystemState {
        let mut state = self.clone();
        state.apply(choice);
        state
    }

    pub fn apply(&mut self, choice: Choice) {
        match choice {
            Choice::Step(client) => loop {
                let before = self.clients[client].clone();
                let request =
                    before.state.pending.as_ref().expect("a scheduled client has a pending request");
                self.trace.add(TraceEvent::Called(client, before.clone()));
                let response = match self.rules.planted {
                    Some(planted) => planted(&mut self.store, request),
                    None => self.store.execute(request),
                };
                self.deliver(client, response.expect("a scheduled request does not wait"));
                self.settle();

                let state = &self.clients[client].state;
                let keeps_reading = state.reading && state.pending.as_ref().is_some_and(Call::is_read);
                if !(self.rules.atomic_reads && keeps_reading) {
                    break;
                }
            },
            Choice::Expire(lease) => {
                self.expirations += 1;
                self.expirable.retain(|other| *other != lease);
                self.trace.add(TraceEvent::Expired(lease));
                self.store.expire(lease);
                self.expiry_pending = true;
                self.settle();
            }
        }
    }

    /// Delivers all pending changes to the clients that wait for them. This can happen at once,
    /// because it has no effect that other clients could see.
    fn settle(&mut self) {
        while let Some((client, response)) = self.next_notification() {
            self.deliver(client, response);
        }
    }

    fn next_notification(&mut self) -> Option<(usize, Reply)> {
        for (number, client) in self.clients.iter().enumerate() {
            let response = match &client.state.pending {
                Some(Call::AwaitExpiry) if self.expiry_pending => {
                    self.expiry_pending = false;
                    Some(Reply::Expired)
                }
                Some(request @ Call::Next { .. }) => self.store.execute(request),
                _ => None,
            };
            if let Some(response) = response {
                return Some((number, response));
            }
        }
        None
    }

    fn deliver(&mut self, number: usize, response: Reply) {
        let before = self.clients[number].clone();
        self.clients[number] = self.cache.borrow_mut().successor(&before, response);
    }

    fn has_ended(&self, client: usize) -> bool {
        self.clients[client].state.outcome.is_some()
    }

    fn pending_calls(&self) -> impl Iterator<Item = (usize, &Call)> {
        let has_call =
            |client: &'_ Rc<Client>| client.state.pending.as_ref().is_some_and(|request| !request.is_wait());
        let callers = self.clients.iter().enumerate().filter(move |(_, client)| has_call(client));
        callers.filter_map(|(number, client)| Some((number, client.state.pending.as_ref()?)))
    }

    /// Returns whether the end of this lease could affect any client.
    fn is_lease_relevant(&self, lease: i64) -> bool {
        let owner = self.cache.borrow().owners.get(&lease).copied();
        !owner.is_some_and(|client| self.has_ended(client)) || self.store.has_key_of(lease)
    }

    fn expirable(&self) -> impl Iterator<Item = i64> {
        self.expirable.iter().copied().filter(|lease| self.is_lease_relevant(*lease))
    }

    /// Returns whether the transaction requires a revision that its key will never have again.
    fn must_conflict(&self, txn: &TxnRequest) -> bool {
        txn.compare.iter().any(|compare| {
            let kv = self.store.get(&compare.key);
            let (expected, actual) = match compare.target_union {
                Some(TargetUnion::ModRevision(expected)) => (expected, kv.map(|kv| kv.mod_revision)),
                Some(TargetUnion::CreateRevision(expected)) => (expected, kv.map(|kv| kv.create_revision)),
                _ => return false,
            };

            compare.result() == CompareResult::Equal
                && compare.range_end.is_empty()
                && expected != 0
                && actual != Some(expected)
        })
    }

    /// Returns the number of conflicts in a row of each client.
    pub fn conflicts(&self) -> Vec<u32> {
        let Some(max_conflicts) = self.rules.max_conflicts else { return Vec::new() };
        let conflicts: Vec<u32> =
            self.clients.iter().map(|client| client.state.knowledge.conflicts).collect();
        assert!(conflicts.iter().all(|count| *count < max_conflicts), "a client reached the conflict limit");
        conflicts
    }

    /// Returns a fingerprint of everything that the future depends on, except [`SystemState::conflicts`].
    pub fn fingerprint(&self) -> u64 {
        let mut fingerprint = Fingerprint::default();
        for (kv, digest) in self.store.digests() {
            let is_obsolete = |is_obsolete: IsObsolete| is_obsolete(kv, &|client| self.has_ended(client));
            if !self.rules.obsolete.is_some_and(is_obsolete) {
                fingerprint.add(digest);
            }
        }

        for lease in self.store.leases().filter(|lease| self.is_lease_relevant(*lease)) {
            fingerprint.add_value(&lease);
        }
        fingerprint.add_value(&(
            self.expirable().count().min(self.rules.max_expirations - self.expirations),
            self.expiry_pending,
        ));

        for (number, client) in self.clients.iter().enumerate() {
            fingerprint.add_value(&number);
            self.fingerprint_client(client, &mut fingerprint);
        }
        fingerprint.finish(self.store.revision())
    }

    fn fingerprint_client(&self, client: &Client, fingerprint: &mut Fingerprint) {
        let Client { state, pending, knowledge, committed, .. } = client;
        if state.outcome.is_some() {
            return fingerprint.add(knowledge);
        }

        fingerprint.add(committed);
        match state.pending.as_ref().and_then(Call::write_txn) {
            // The transaction will conflict, whatever its content.
            Some(txn) if self.must_conflict(txn) => fingerprint.add_value(&"conflict"),
            // For a client that tries to change something, only the transaction matters.
            Some(_) => fingerprint.add(pending),
            None => {
                fingerprint.add(pending);
                fingerprint.add(knowledge);
            }
        }
        fingerprint.add_value(&state.reading);

        for (key, range_end, from) in state.watches.values() {
            fingerprint.add_value(&(key, range_end));
            for mut change in self.store.changes_in(key, range_end, *from) {
                if let Some(is_relevant) = self.rules.relevant {
                    change
                        .events
                        .retain(|event| event.kv.as_ref().is_some_and(|kv| is_relevant(kv, client.number)));
                }
                if !change.events.is_empty() {
                    fingerprint.add(&Digest::of(&change_bytes(&change)));
                }
            }
        }
    }
}
