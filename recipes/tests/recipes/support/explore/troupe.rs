//! Caches the clients of an exploration. Each client is run once per distinct knowledge, and the
//! result is reused in every state with the same knowledge.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::{self, Debug};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use super::client::{Answer, Ask, Outcome, Script, Standing, stand};
use super::print::Print;

/// Cached results of all clients, shared by all states.
#[derive(Default)]
pub struct Troupe {
    pub scripts: Vec<Script>,
    forgetful: bool,
    /// Clients that must end on every path.
    pub important: BTreeSet<usize>,
    /// The client that owns each session, by lease id.
    pub owners: BTreeMap<i64, usize>,
    /// The next state of a client, by its previous state and the hash of the response.
    behind: HashMap<(usize, u64), Rc<Client>>,
    /// Client states by the hash of the client's knowledge.
    known: HashMap<u64, Rc<Client>>,
}

/// A client that has received `responses`, and its resulting state.
pub struct Client {
    pub number: usize,
    pub told: Vec<Answer>,
    pub stands: Standing,
    pub asks: Print,
    pub knows: Print,
    pub achieved: Print,
}

impl Troupe {
    pub fn new(forget_txns: bool) -> Troupe {
        Troupe { forgetful: forget_txns, ..Troupe::default() }
    }

    pub fn client(&mut self, number: usize, responses: Vec<Answer>) -> Rc<Client> {
        let state = stand(&self.scripts[number], responses.clone(), self.forgetful);
        let request = state.asks.as_ref().map(Ask::bytes).unwrap_or_default();
        let outcome = state.outcome.as_ref().map(|Outcome(_, text)| text.as_bytes().to_vec());
        let knowledge = outcome.as_ref().unwrap_or(&state.knowledge.told);
        let committed = &state.knowledge.achieved;

        let mut hasher = DefaultHasher::new();
        (number, &request, knowledge, committed, outcome.is_some()).hash(&mut hasher);
        (state.knowledge.overtaken, state.reading, &state.watches).hash(&mut hasher);
        // Clients with the same knowledge have the same state, whatever else they received before.
        let hash = hasher.finish();
        if let Some(cached) = self.known.get(&hash) {
            return cached.clone();
        }

        let pending = Print::of(&request);
        let knowledge = Print::of(knowledge);
        let committed = Print::of(committed);
        let client = Rc::new(Client {
            number,
            told: responses,
            stands: state,
            asks: pending,
            knows: knowledge,
            achieved: committed,
        });
        self.known.insert(hash, client.clone());
        client
    }

    pub fn behind(&mut self, before: &Rc<Client>, response: Answer) -> Rc<Client> {
        let mut hasher = DefaultHasher::new();
        response.bytes().hash(&mut hasher);
        let transition = (Rc::as_ptr(before) as usize, hasher.finish());
        if let Some(client) = self.behind.get(&transition) {
            return client.clone();
        }

        let client = self.client(before.number, before.told.iter().cloned().chain([response]).collect());
        self.behind.insert(transition, client.clone());
        client
    }
}

impl Client {
    pub fn asks(&self) -> Option<&Ask> {
        self.stands.asks.as_ref()
    }
}

impl Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.stands.asks)
    }
}
