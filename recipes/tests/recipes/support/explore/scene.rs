//! A store and its clients under the control of a test, which chooses what happens next. States are
//! values, so that a test can continue from each of them in every possible way.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use tenure_proto::mvccpb::KeyValue;

use super::client::{Answer, Ask, Gated, Outcome, Script, change_bytes, play};
use super::print::{Portrait, Print};
use super::shelf::Shelf;
use super::story::{Deed, Story};
use super::troupe::{Client, Troupe};

/// A possible next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Choice {
    /// The next call of this client is performed.
    Step(usize),
    /// The lease with this id ends.
    Expire(i64),
}

#[derive(Clone)]
pub struct Scene {
    pub store: Shelf,
    clients: Vec<Rc<Client>>,
    /// Leases that may end.
    pub mortal: Vec<i64>,
    deaths: usize,
    /// A session has ended, and the reconciler has not been notified yet.
    rung: bool,
    /// All requests and session ends that led to this state.
    pub story: Story,
    troupe: Rc<RefCell<Troupe>>,
    rules: Rc<Rules>,
}

/// Settings of an exploration.
#[derive(Clone, Default)]
pub struct Rules {
    /// Maximum number of `mortal` leases that end on a path.
    pub deaths_max: usize,
    /// Treats consecutive reads of a client as one step. This leaves far fewer paths, but omits
    /// those on which another client writes between two of the reads.
    pub whole_looks: bool,
    /// Number of conflicts in a row at which a call changes its behaviour, if it has such a limit.
    /// A path on which a client reaches it is an error.
    pub tries_max: Option<u32>,
    pub forgotten: Option<Forgotten>,
    /// Selects the changes that matter to a client; `None` selects all.
    pub minded: Option<Minded>,
    /// Clients remember only that a transaction succeeded, not its content.
    pub forgetful: bool,
    pub planted: Option<Planted>,
}

/// Returns whether no client will read or depend on this key any more. The function tells which
/// clients, by number, have ended.
pub type Forgotten = fn(&KeyValue, &dyn Fn(usize) -> bool) -> bool;

/// Returns whether a change of this key matters to a client, given by number, that has not been
/// notified of it yet.
pub type Minded = fn(&KeyValue, usize) -> bool;
/// A planted bug: returns the store's response in place of the correct one.
pub type Planted = fn(&mut Shelf, &Ask) -> Option<Answer>;

impl Scene {
    pub fn new(rules: Rules) -> Scene {
        Scene {
            store: Shelf::default(),
            clients: Vec::new(),
            mortal: Vec::new(),
            deaths: 0,
            rung: false,
            story: Story::default(),
            troupe: Rc::new(RefCell::new(Troupe::new(rules.forgetful))),
            rules: Rc::new(rules),
        }
    }

    /// Adds a client. If it is `must_finish`, it must end on every path.
    pub fn client<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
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
            let mut cache = self.troupe.borrow_mut();
            // Clones of a state share the scripts. If another clone has added a client with this
            // number, the new client replaces it.
            cache.scripts.truncate(number);
            cache.scripts.push(script);
            if must_finish {
                cache.important.insert(number);
            }
            cache.client(number, Vec::new())
        };

        self.clients.push(client);
        self.settle();
    }

    /// Opens a session and adds the client that owns it, which must end on every path. Once the
    /// client has ended, the session's end matters only if keys are still attached to it.
    pub fn client_of<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        session: i64,
        action: impl Fn(Gated) -> F + 'static,
    ) {
        self.open(session);
        self.troupe.borrow_mut().owners.insert(session, self.clients.len());
        self.client(true, action);
    }

    /// Opens a session that may end.
    pub fn open(&mut self, session: i64) {
        self.store.answer(&Ask::Grant(session));
        self.story.add(Deed::Prepared(Ask::Grant(session)));
        self.mortal.push(session);
    }

    /// Runs a client to its end before the exploration begins.
    pub fn prepare<T: 'static, F: Future<Output = T> + 'static>(&mut self, action: impl Fn(Gated) -> F) -> T {
        play(&action, |request| {
            self.story.add(Deed::Prepared(request.clone()));
            self.store.answer(request).expect("a setup client must not wait")
        })
    }

    /// Adds a client that runs `action` whenever a session has ended, like the reconciler of a server.
    pub fn reconciler<F: Future<Output = ()> + 'static>(&mut self, action: impl Fn(Gated) -> F + 'static) {
        let action = Rc::new(action);
        self.client(false, move |store| {
            let action = action.clone();
            async move {
                loop {
                    store.knows(&"nothing");
                    store.rung().await;
                    action(store.clone()).await;
                }
            }
        });
    }

    /// Returns the important clients that have not ended.
    pub fn unfinished(&self) -> Vec<usize> {
        let cache = self.troupe.borrow();
        cache.important.iter().copied().filter(|client| !self.has_ended(*client)).collect()
    }

    /// Returns the result of a client, or `None` if it has not ended.
    pub fn outcome<T: Clone + 'static>(&self, client: usize) -> Option<T> {
        let Outcome(value, _) = self.clients[client].stands.outcome.as_ref()?;
        value.downcast_ref::<T>().cloned()
    }

    pub fn choices(&self) -> Vec<Choice> {
        let steps = self.asking().map(|(client, _)| Choice::Step(client)).collect::<Vec<_>>();
        // With no client left to act, the end of a session leads to no new behaviour.
        if steps.is_empty() && self.unfinished().is_empty() {
            return steps;
        }

        let may_expire = self.deaths < self.rules.deaths_max;
        let expirations = self.mortal().filter(|_| may_expire).map(Choice::Expire).collect::<Vec<_>>();
        steps.into_iter().chain(expirations).collect()
    }

    /// Returns the choices that must be followed to see every order of events. A transaction that
    /// will conflict whenever it is tried changes nothing, so it is enough to try it at once.
    pub fn choices_that_matter(&self) -> Vec<Choice> {
        let must_conflict = |request: &Ask| request.attempt().is_some_and(|txn| self.has_passed(txn));
        let conflicting = self.asking().find(|(_, request)| must_conflict(request));
        conflicting.map_or_else(|| self.choices(), |(client, _)| vec![Choice::Step(client)])
    }

    /// Returns whether an important client has not ended although no client has a call to make.
    pub fn is_stuck(&self) -> bool {
        self.asking().next().is_none() && !self.unfinished().is_empty()
    }

    /// Performs the client's next call. Returns false if it is not about to make one.
    pub fn step(&mut self, client: usize) -> bool {
        let has_call = self.asking().any(|(caller, _)| caller == client);
        if has_call {
            self.follow(Choice::Step(client));
        }
        has_call
    }

    pub fn after(&self, choice: Choice) -> Scene {
        let mut state = self.clone();
        state.follow(choice);
        state
    }

    pub fn follow(&mut self, choice: Choice) {
        match choice {
            Choice::Step(client) => loop {
                let before = self.clients[client].clone();
                let request = before.stands.asks.as_ref().expect("a scheduled client has a pending request");
                self.story.add(Deed::Asked(client, before.clone()));
                let response = match self.rules.planted {
                    Some(planted) => planted(&mut self.store, request),
                    None => self.store.answer(request),
                };
                self.tell(client, response.expect("a scheduled request does not wait"));
                self.settle();

                let state = &self.clients[client].stands;
                let keeps_reading = state.reading && state.asks.as_ref().is_some_and(Ask::reads);
                if !(self.rules.whole_looks && keeps_reading) {
                    break;
                }
            },
            Choice::Expire(lease) => {
                self.deaths += 1;
                self.mortal.retain(|other| *other != lease);
                self.story.add(Deed::Ended(lease));
                self.store.expire(lease);
                self.rung = true;
                self.settle();
            }
        }
    }

    /// Delivers all pending changes to the clients that wait for them. This can happen at once,
    /// because it has no effect that other clients could see.
    fn settle(&mut self) {
        while let Some((client, response)) = self.due() {
            self.tell(client, response);
        }
    }

    fn due(&mut self) -> Option<(usize, Answer)> {
        for (number, client) in self.clients.iter().enumerate() {
            let response = match &client.stands.asks {
                Some(Ask::Bell) if self.rung => {
                    self.rung = false;
                    Some(Answer::Rung)
                }
                Some(request @ Ask::Next { .. }) => self.store.answer(request),
                _ => None,
            };
            if let Some(response) = response {
                return Some((number, response));
            }
        }
        None
    }

    fn tell(&mut self, number: usize, response: Answer) {
        let before = self.clients[number].clone();
        self.clients[number] = self.troupe.borrow_mut().behind(&before, response);
    }

    fn has_ended(&self, client: usize) -> bool {
        self.clients[client].stands.outcome.is_some()
    }

    fn asking(&self) -> impl Iterator<Item = (usize, &Ask)> {
        let has_call =
            |client: &'_ Rc<Client>| client.stands.asks.as_ref().is_some_and(|request| !request.waits());
        let callers = self.clients.iter().enumerate().filter(move |(_, client)| has_call(client));
        callers.filter_map(|(number, client)| Some((number, client.stands.asks.as_ref()?)))
    }

    /// Returns whether the end of this lease could affect any client.
    fn concerns(&self, lease: i64) -> bool {
        let owner = self.troupe.borrow().owners.get(&lease).copied();
        !owner.is_some_and(|client| self.has_ended(client)) || self.store.has_key_of(lease)
    }

    fn mortal(&self) -> impl Iterator<Item = i64> {
        self.mortal.iter().copied().filter(|lease| self.concerns(*lease))
    }

    /// Returns whether the transaction requires a revision that its key will never have again.
    fn has_passed(&self, txn: &TxnRequest) -> bool {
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
    pub fn overtaken(&self) -> Vec<u32> {
        let Some(max_conflicts) = self.rules.tries_max else { return Vec::new() };
        let conflicts: Vec<u32> =
            self.clients.iter().map(|client| client.stands.knowledge.overtaken).collect();
        assert!(conflicts.iter().all(|count| *count < max_conflicts), "a client reached the conflict limit");
        conflicts
    }

    /// Returns a fingerprint of everything that the future depends on, except [`Scene::overtaken`].
    pub fn portrait(&self) -> u64 {
        let mut fingerprint = Portrait::default();
        for (kv, digest) in self.store.prints() {
            let is_obsolete = |is_obsolete: Forgotten| is_obsolete(kv, &|client| self.has_ended(client));
            if !self.rules.forgotten.is_some_and(is_obsolete) {
                fingerprint.add(digest);
            }
        }

        for lease in self.store.leases().filter(|lease| self.concerns(*lease)) {
            fingerprint.say(&lease);
        }
        fingerprint.say(&(self.mortal().count().min(self.rules.deaths_max - self.deaths), self.rung));

        for (number, client) in self.clients.iter().enumerate() {
            fingerprint.say(&number);
            self.paint(client, &mut fingerprint);
        }
        fingerprint.finish(self.store.revision())
    }

    fn paint(&self, client: &Client, fingerprint: &mut Portrait) {
        let Client { stands: state, asks: pending, knows: knowledge, achieved: committed, .. } = client;
        if state.outcome.is_some() {
            return fingerprint.add(knowledge);
        }

        fingerprint.add(committed);
        match state.asks.as_ref().and_then(Ask::attempt) {
            // The transaction will conflict, whatever its content.
            Some(txn) if self.has_passed(txn) => fingerprint.say(&"conflict"),
            // For a client that tries to change something, only the transaction matters.
            Some(_) => fingerprint.add(pending),
            None => {
                fingerprint.add(pending);
                fingerprint.add(knowledge);
            }
        }
        fingerprint.say(&state.reading);

        for (key, range_end, from) in state.watches.values() {
            fingerprint.say(&(key, range_end));
            for mut change in self.store.changes_in(key, range_end, *from) {
                if let Some(is_relevant) = self.rules.minded {
                    change
                        .events
                        .retain(|event| event.kv.as_ref().is_some_and(|kv| is_relevant(kv, client.number)));
                }
                if !change.events.is_empty() {
                    fingerprint.add(&Print::of(&change_bytes(&change)));
                }
            }
        }
    }
}
