//! A store and its clients under the control of a test, which chooses what happens next. Scenes are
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
    /// A session has ended, and the reconciler has not been told yet.
    rung: bool,
    /// All requests and session ends that led to this scene.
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
/// told of it yet.
pub type Minded = fn(&KeyValue, usize) -> bool;
/// A planted mistake: returns the store's response in place of the correct one.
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

    /// Adds a client. If it is `important`, it must end on every path.
    pub fn client<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        important: bool,
        act: impl Fn(Gated) -> F + 'static,
    ) {
        let script: Script = Box::new(move |store| {
            let acting = act(store);
            Box::pin(async move {
                let value = acting.await;
                let words = format!("{value:?}");
                Outcome(Arc::new(value), words)
            })
        });
        let number = self.clients.len();
        let client = {
            let mut troupe = self.troupe.borrow_mut();
            // Clones of a scene share the scripts. If another clone has added a client with this
            // number, the new client replaces it.
            troupe.scripts.truncate(number);
            troupe.scripts.push(script);
            if important {
                troupe.important.insert(number);
            }
            troupe.client(number, Vec::new())
        };
        self.clients.push(client);
        self.settle();
    }

    /// Opens a session and adds the client that owns it, which must end on every path. Once the
    /// client has ended, the session's end matters only if keys are still attached to it.
    pub fn client_of<T: Debug + Send + Sync + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        session: i64,
        act: impl Fn(Gated) -> F + 'static,
    ) {
        self.open(session);
        self.troupe.borrow_mut().owners.insert(session, self.clients.len());
        self.client(true, act);
    }

    /// Opens a session that may end.
    pub fn open(&mut self, session: i64) {
        self.store.answer(&Ask::Grant(session));
        self.story.add(Deed::Prepared(Ask::Grant(session)));
        self.mortal.push(session);
    }

    /// Runs a client to its end before the exploration begins.
    pub fn prepare<T: 'static, F: Future<Output = T> + 'static>(&mut self, act: impl Fn(Gated) -> F) -> T {
        play(&act, |ask| {
            self.story.add(Deed::Prepared(ask.clone()));
            self.store.answer(ask).expect("nobody else will change anything")
        })
    }

    /// Adds a client that runs `act` whenever a session has ended, like the reconciler of a server.
    pub fn reconciler<F: Future<Output = ()> + 'static>(&mut self, act: impl Fn(Gated) -> F + 'static) {
        let act = Rc::new(act);
        self.client(false, move |store| {
            let act = act.clone();
            async move {
                loop {
                    store.knows(&"nothing");
                    store.rung().await;
                    act(store.clone()).await;
                }
            }
        });
    }

    /// Returns the important clients that have not ended.
    pub fn unfinished(&self) -> Vec<usize> {
        let troupe = self.troupe.borrow();
        troupe.important.iter().copied().filter(|client| !self.has_ended(*client)).collect()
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
        let may_die = self.deaths < self.rules.deaths_max;
        let deaths = self.mortal().filter(|_| may_die).map(Choice::Expire).collect::<Vec<_>>();
        steps.into_iter().chain(deaths).collect()
    }

    /// Returns the choices that must be followed to see every order of events. A transaction that
    /// will conflict whenever it is tried changes nothing, so it is enough to try it at once.
    pub fn choices_that_matter(&self) -> Vec<Choice> {
        let passed = |ask: &Ask| ask.attempt().is_some_and(|txn| self.has_passed(txn));
        let passed = self.asking().find(|(_, ask)| passed(ask));
        passed.map_or_else(|| self.choices(), |(client, _)| vec![Choice::Step(client)])
    }

    /// Returns whether an important client has not ended although no client has a call to make.
    pub fn is_stuck(&self) -> bool {
        self.asking().next().is_none() && !self.unfinished().is_empty()
    }

    /// Performs the client's next call. Returns false if it is not about to make one.
    pub fn step(&mut self, client: usize) -> bool {
        let about_to = self.asking().any(|(asking, _)| asking == client);
        if about_to {
            self.follow(Choice::Step(client));
        }
        about_to
    }

    pub fn after(&self, choice: Choice) -> Scene {
        let mut scene = self.clone();
        scene.follow(choice);
        scene
    }

    pub fn follow(&mut self, choice: Choice) {
        match choice {
            Choice::Step(client) => loop {
                let before = self.clients[client].clone();
                let ask = before.stands.asks.as_ref().expect("only who asks is answered");
                self.story.add(Deed::Asked(client, before.clone()));
                let answer = match self.rules.planted {
                    Some(planted) => planted(&mut self.store, ask),
                    None => self.store.answer(ask),
                };
                self.tell(client, answer.expect("only who waits for others is not answered at once"));
                self.settle();
                let stands = &self.clients[client].stands;
                let reads_on = stands.reading && stands.asks.as_ref().is_some_and(Ask::reads);
                if !(self.rules.whole_looks && reads_on) {
                    break;
                }
            },
            Choice::Expire(lease) => {
                self.deaths += 1;
                self.mortal.retain(|mortal| *mortal != lease);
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
        while let Some((client, answer)) = self.due() {
            self.tell(client, answer);
        }
    }

    fn due(&mut self) -> Option<(usize, Answer)> {
        for (number, client) in self.clients.iter().enumerate() {
            let answer = match &client.stands.asks {
                Some(Ask::Bell) if self.rung => {
                    self.rung = false;
                    Some(Answer::Rung)
                }
                Some(ask @ Ask::Next { .. }) => self.store.answer(ask),
                _ => None,
            };
            if let Some(answer) = answer {
                return Some((number, answer));
            }
        }
        None
    }

    fn tell(&mut self, number: usize, answer: Answer) {
        let before = self.clients[number].clone();
        self.clients[number] = self.troupe.borrow_mut().behind(&before, answer);
    }

    fn has_ended(&self, client: usize) -> bool {
        self.clients[client].stands.outcome.is_some()
    }

    fn asking(&self) -> impl Iterator<Item = (usize, &Ask)> {
        let asks = |client: &'_ Rc<Client>| client.stands.asks.as_ref().is_some_and(|ask| !ask.waits());
        let asking = self.clients.iter().enumerate().filter(move |(_, client)| asks(client));
        asking.filter_map(|(number, client)| Some((number, client.stands.asks.as_ref()?)))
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
            let (asked, now) = match compare.target_union {
                Some(TargetUnion::ModRevision(asked)) => (asked, kv.map(|kv| kv.mod_revision)),
                Some(TargetUnion::CreateRevision(asked)) => (asked, kv.map(|kv| kv.create_revision)),
                _ => return false,
            };
            compare.result() == CompareResult::Equal
                && compare.range_end.is_empty()
                && asked != 0
                && now != Some(asked)
        })
    }

    /// Returns the number of conflicts in a row of each client.
    pub fn overtaken(&self) -> Vec<u32> {
        let Some(tries_max) = self.rules.tries_max else { return Vec::new() };
        let overtaken: Vec<u32> =
            self.clients.iter().map(|client| client.stands.knowledge.overtaken).collect();
        assert!(overtaken.iter().all(|tries| *tries < tries_max), "somebody would give up its order");
        overtaken
    }

    /// Returns a fingerprint of everything that the future depends on, except [`Scene::overtaken`].
    pub fn portrait(&self) -> u64 {
        let mut portrait = Portrait::default();
        for (kv, print) in self.store.prints() {
            let forgotten = |forgotten: Forgotten| forgotten(kv, &|client| self.has_ended(client));
            if !self.rules.forgotten.is_some_and(forgotten) {
                portrait.add(print);
            }
        }
        self.store.leases().filter(|lease| self.concerns(*lease)).for_each(|lease| portrait.say(&lease));
        portrait.say(&(self.mortal().count().min(self.rules.deaths_max - self.deaths), self.rung));
        for (number, client) in self.clients.iter().enumerate() {
            portrait.say(&number);
            self.paint(client, &mut portrait);
        }
        portrait.finish(self.store.revision())
    }

    fn paint(&self, client: &Client, portrait: &mut Portrait) {
        let Client { stands, asks, knows, achieved, .. } = client;
        if stands.outcome.is_some() {
            return portrait.add(knows);
        }
        portrait.add(achieved);
        match stands.asks.as_ref().and_then(Ask::attempt) {
            // The transaction will conflict, whatever its content.
            Some(txn) if self.has_passed(txn) => portrait.say(&"passed"),
            // For a client that tries to change something, only the transaction matters.
            Some(_) => portrait.add(asks),
            None => [asks, knows].into_iter().for_each(|print| portrait.add(print)),
        }
        portrait.say(&stands.reading);
        for (key, range_end, from) in stands.watches.values() {
            portrait.say(&(key, range_end));
            for mut change in self.store.changes_in(key, range_end, *from) {
                if let Some(minded) = self.rules.minded {
                    change
                        .events
                        .retain(|event| event.kv.as_ref().is_some_and(|kv| minded(kv, client.number)));
                }
                if !change.events.is_empty() {
                    portrait.add(&Print::of(&change_bytes(&change)));
                }
            }
        }
    }
}
