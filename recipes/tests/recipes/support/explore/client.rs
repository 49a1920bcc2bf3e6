//! A client that never talks to a store. It runs its script with the responses recorded so far and
//! stops at the next request. Its state therefore follows from its responses, and a state of
//! several clients consists of a store and each client's responses. No client runs in between.
//!
//! A client's knowledge consists of its responses since it last started over. It does so where its script
//! says so ([`Gated::knows`]), and after a conflict in one of its transactions, because recipes
//! then read again and remember nothing. What it achieved by earlier transactions is never
//! forgotten. A client that has ended knows only its outcome.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_recipes::{Change, Changes, Failure, Primitives, TimeLeft};

/// A client's next request.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    Range(RangeRequest),
    Txn(TxnRequest),
    Grant(i64),
    KeepAlive(i64),
    Revoke(i64),
    TimeToLive(i64),
    /// Waits for the next change in this range, starting with revision `from`.
    Next {
        key: Vec<u8>,
        range_end: Vec<u8>,
        from: i64,
    },
    /// Waits until a session has ended.
    Bell,
}

/// The response to an [`Ask`].
#[derive(Clone, Debug)]
pub enum Answer {
    Range(Result<RangeResponse, Failure>),
    Txn(Result<TxnResponse, Failure>),
    Granted(Result<i64, Failure>),
    KeptAlive(Option<i64>),
    Revoked(bool),
    Left(Option<TimeLeft>),
    Change(Change),
    Rung,
}

/// Code of a client. It can be run from the beginning any number of times.
pub type Script = Box<dyn Fn(Gated) -> Pin<Box<dyn Future<Output = Outcome>>>>;

/// The result of a script, as a value and as text.
#[derive(Clone)]
pub struct Outcome(pub Arc<dyn Any + Send + Sync>, pub String);

/// State of a client.
#[derive(Clone, Default)]
pub struct Standing {
    /// The next request, or `None` if the client has ended.
    pub asks: Option<Ask>,
    pub outcome: Option<Outcome>,
    pub knowledge: Knowledge,
    /// The last call was a read.
    pub reading: bool,
    /// Watched ranges, each with the first revision that has not been delivered.
    pub watches: BTreeMap<usize, (Vec<u8>, Vec<u8>, i64)>,
}

#[derive(Clone, Default)]
pub struct Knowledge {
    pub told: Vec<u8>,
    /// The part of `received` that remains after a conflict.
    pub achieved: Vec<u8>,
    /// Number of conflicts since the last successful transaction.
    pub overtaken: u32,
}

/// The store as a client sees it.
#[derive(Clone)]
pub struct Gated(Arc<Mutex<Gate>>);

#[derive(Default)]
struct Gate {
    told: Vec<Answer>,
    at: usize,
    stands: Standing,
    /// The current call waits for a change and has been pending once, which every such call is
    /// before it returns.
    waited: bool,
    watches_made: usize,
    forgetful: bool,
    /// The client's knowledge when its script last started over.
    known: Vec<u8>,
}

pub struct GatedWatching {
    client: Gated,
    number: usize,
}

/// Returns the state of a client that has received these responses.
pub fn stand(script: &Script, responses: Vec<Answer>, forget_txns: bool) -> Standing {
    let client = Gated::told(responses);
    client.gate().forgetful = forget_txns;
    let mut future = script(client.clone());
    match client.go_on(&mut future) {
        Some(outcome) => Standing { outcome: Some(outcome), ..Standing::default() },
        None => client.gate().stands.clone(),
    }
}

/// Runs a client to its end, with the responses from `respond`.
pub fn play<T, F: Future<Output = T> + 'static>(
    action: &impl Fn(Gated) -> F,
    mut respond: impl FnMut(&Ask) -> Answer,
) -> T {
    let client = Gated::told(Vec::new());
    let mut future: Pin<Box<dyn Future<Output = T>>> = Box::pin(action(client.clone()));

    loop {
        if let Some(value) = client.go_on(&mut future) {
            return value;
        }

        let request = client.gate().stands.asks.take().expect("a blocked client has a pending request");
        let response = respond(&request);
        client.gate().told.push(response);
    }
}

impl Ask {
    /// Returns whether the request changes nothing that other clients can see.
    pub fn reads(&self) -> bool {
        match self {
            Ask::Range(_) => true,
            Ask::Txn(txn) => !changes(txn),
            _ => false,
        }
    }

    /// Returns the transaction if it is meant to change something.
    pub fn attempt(&self) -> Option<&TxnRequest> {
        match self {
            Ask::Txn(txn) if changes(txn) => Some(txn),
            _ => None,
        }
    }

    /// Returns whether the response depends on actions of other clients.
    pub fn waits(&self) -> bool {
        matches!(self, Ask::Next { .. } | Ask::Bell)
    }

    pub fn bytes(&self) -> Vec<u8> {
        match self {
            Ask::Range(range) => range.encode_to_vec(),
            Ask::Txn(txn) => txn.encode_to_vec(),
            other => format!("{other:?}").into_bytes(),
        }
    }
}

fn changes(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    !operations.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}

impl Answer {
    pub fn bytes(&self) -> Vec<u8> {
        match self {
            Answer::Range(Ok(response)) => response.encode_to_vec(),
            Answer::Txn(Ok(response)) => response.encode_to_vec(),
            Answer::Change(change) => change_bytes(change),
            other => format!("{other:?}").into_bytes(),
        }
    }
}

pub fn change_bytes(change: &Change) -> Vec<u8> {
    let mut bytes = change.revision.to_string().into_bytes();
    for event in &change.events {
        add(&mut bytes, &event.encode_to_vec());
    }
    bytes
}

fn add(buffer: &mut Vec<u8>, field: &[u8]) {
    buffer.extend((field.len() as u32).to_be_bytes());
    buffer.extend(field);
}

impl Gate {
    fn answer(&mut self, request: &Ask) -> Option<Answer> {
        if request.waits() && !std::mem::replace(&mut self.waited, true) {
            return None;
        }
        let Some(response) = self.told.get(self.at).cloned() else {
            self.stands.asks = Some(request.clone());
            return None;
        };

        self.at += 1;
        self.waited = false;
        self.stands.asks = None;
        self.stands.reading = request.reads();
        self.learn(request, &response);
        Some(response)
    }

    fn learn(&mut self, request: &Ask, response: &Answer) {
        let Knowledge { told: received, achieved: committed, overtaken: conflicts } =
            &mut self.stands.knowledge;
        let (true, Answer::Txn(response)) = (request.attempt().is_some(), response) else {
            return add(received, &response.bytes());
        };

        match response {
            Ok(txn) if txn.succeeded => {
                if self.forgetful {
                    committed.clone_from(&self.known);
                    add(committed, b"done");
                } else {
                    add(committed, &request.bytes());
                    add(committed, &txn.encode_to_vec());
                }
                *conflicts = 0;
                received.clone_from(committed);
            }
            Ok(_) => {
                *conflicts += 1;
                received.clone_from(committed);
                add(received, b"conflict");
            }
            Err(failure) => {
                received.clone_from(committed);
                add(received, failure.to_string().as_bytes());
            }
        }
    }
}

impl Gated {
    fn told(responses: Vec<Answer>) -> Gated {
        Gated(Arc::new(Mutex::new(Gate { told: responses, ..Gate::default() })))
    }

    fn gate(&self) -> MutexGuard<'_, Gate> {
        self.0.lock().unwrap()
    }

    /// Runs the client until it ends or sends its next request.
    fn go_on<T>(&self, future: &mut Pin<Box<dyn Future<Output = T>>>) -> Option<T> {
        for _ in 0..10_000 {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                let gate = self.gate();
                assert!(gate.at == gate.told.len(), "the script is not deterministic");
                return Some(value);
            }
            if self.gate().stands.asks.is_some() {
                return None;
            }
        }
        panic!("the script waits for something other than the store");
    }

    /// Marks the point where the script starts over. Of all earlier responses, only `state` still
    /// matters.
    pub fn knows(&self, state: &impl fmt::Debug) {
        let mut gate = self.gate();
        let checkpoint = format!("{state:?}").into_bytes();
        gate.known.clone_from(&checkpoint);
        gate.stands.knowledge = Knowledge { told: checkpoint.clone(), achieved: checkpoint, overtaken: 0 };
        gate.stands.reading = false;
    }

    /// Returns whether the client is about to send a request other than a wait for a change.
    pub fn is_asking(&self) -> bool {
        self.gate().stands.asks.as_ref().is_some_and(|request| !request.waits())
    }

    /// Waits until a session has ended. All ends since the last call are reported as one.
    pub async fn rung(&self) {
        self.call(Ask::Bell).await;
    }

    async fn call(&self, request: Ask) -> Answer {
        poll_fn(|_| self.gate().answer(&request).map_or(Poll::Pending, Poll::Ready)).await
    }
}

/// Prints no state: the values that contain a `Gated` already distinguish what a client knows.
impl fmt::Debug for Gated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gated")
    }
}

impl fmt::Debug for GatedWatching {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GatedWatch")
    }
}

/// Sends a request and unwraps the response, which must be of the matching kind.
macro_rules! call {
    ($client:expr, $request:expr, $kind:path) => {
        match $client.call($request).await {
            $kind(response) => response,
            other => panic!("unexpected response type: {other:?}"),
        }
    };
}

impl Primitives for Gated {
    type Changes = GatedWatching;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        call!(self, Ask::Txn(txn), Answer::Txn)
    }

    async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        call!(self, Ask::Range(range), Answer::Range)
    }

    /// Registers the watch without a request. Since it starts at a given revision, its events do
    /// not depend on when it is opened.
    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<GatedWatching, Failure> {
        let mut gate = self.gate();
        let number = gate.watches_made;
        gate.watches_made += 1;
        gate.stands.watches.insert(number, (key, range_end, from));
        Ok(GatedWatching { client: self.clone(), number })
    }

    async fn grant(&self, lease: i64, _ttl_s: i64) -> Result<i64, Failure> {
        call!(self, Ask::Grant(lease), Answer::Granted)
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        Ok(call!(self, Ask::KeepAlive(lease), Answer::KeptAlive))
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        Ok(call!(self, Ask::Revoke(lease), Answer::Revoked))
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        Ok(call!(self, Ask::TimeToLive(lease), Answer::Left))
    }
}

impl Changes for GatedWatching {
    async fn next(&mut self) -> Result<Change, Failure> {
        let (key, range_end, from) = self.client.gate().stands.watches[&self.number].clone();
        let change = call!(self.client, Ask::Next { key, range_end, from }, Answer::Change);
        if let Some((_, _, from)) = self.client.gate().stands.watches.get_mut(&self.number) {
            *from = change.revision + 1;
        }
        Ok(change)
    }
}

impl Drop for GatedWatching {
    fn drop(&mut self) {
        if let Ok(mut gate) = self.client.0.lock() {
            gate.stands.watches.remove(&self.number);
        }
    }
}
