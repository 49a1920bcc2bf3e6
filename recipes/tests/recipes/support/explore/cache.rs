//! Caches the clients of an exploration. Each client is run once per distinct knowledge, and the
//! result is reused in every state with the same knowledge.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::{self, Debug};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use super::client::{Call, ClientState, Outcome, Reply, Script, state_after};
use super::fingerprint::Digest;

/// Cached results of all clients, shared by all states.
#[derive(Default)]
pub struct ClientCache {
    pub scripts: Vec<Script>,
    forget_txns: bool,
    /// Clients that must end on every path.
    pub must_finish: BTreeSet<usize>,
    /// The client that owns each session, by lease id.
    pub owners: BTreeMap<i64, usize>,
    /// The next state of a client, by its previous state and the hash of the response.
    successor: HashMap<(usize, u64), Rc<Client>>,
    /// Client states by the hash of the client's knowledge.
    known: HashMap<u64, Rc<Client>>,
}

/// A client that has received `responses`, and its resulting state.
pub struct Client {
    pub number: usize,
    pub responses: Vec<Reply>,
    pub state: ClientState,
    pub pending: Digest,
    pub knowledge: Digest,
    pub committed: Digest,
}

impl ClientCache {
    pub fn new(forget_txns: bool) -> ClientCache {
        ClientCache { forget_txns, ..ClientCache::default() }
    }

    pub fn client(&mut self, number: usize, responses: Vec<Reply>) -> Rc<Client> {
        let state = state_after(&self.scripts[number], responses.clone(), self.forget_txns);
        let request = state.pending.as_ref().map(Call::bytes).unwrap_or_default();
        let outcome = state.outcome.as_ref().map(|Outcome(_, text)| text.as_bytes().to_vec());
        let knowledge = outcome.as_ref().unwrap_or(&state.knowledge.received);
        let committed = &state.knowledge.committed;

        let mut hasher = DefaultHasher::new();
        (number, &request, knowledge, committed, outcome.is_some()).hash(&mut hasher);
        (state.knowledge.conflicts, state.reading, &state.watches).hash(&mut hasher);
        // Clients with the same knowledge have the same state, whatever else they received before.
        let hash = hasher.finish();
        if let Some(cached) = self.known.get(&hash) {
            return cached.clone();
        }

        let pending = Digest::of(&request);
        let knowledge = Digest::of(knowledge);
        let committed = Digest::of(committed);
        let client = Rc::new(Client { number, responses, state, pending, knowledge, committed });
        self.known.insert(hash, client.clone());
        client
    }

    pub fn successor(&mut self, before: &Rc<Client>, response: Reply) -> Rc<Client> {
        let mut hasher = DefaultHasher::new();
        response.bytes().hash(&mut hasher);
        let transition = (Rc::as_ptr(before) as usize, hasher.finish());
        if let Some(client) = self.successor.get(&transition) {
            return client.clone();
        }

        let client = self.client(before.number, before.responses.iter().cloned().chain([response]).collect());
        self.successor.insert(transition, client.clone());
        client
    }
}

impl Client {
    pub fn pending(&self) -> Option<&Call> {
        self.state.pending.as_ref()
    }
}

impl Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.state.pending)
    }
}
