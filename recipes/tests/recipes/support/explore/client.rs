//! A client that never talks to a store. It runs its script with the responses recorded so far and
//! stops at the next request. Its state therefore follows from its responses, and a state of
//! several clients consists of a store and each client's responses. No client runs in between.
//!
//! A client's knowledge consists of its responses since it last started over. It does so where its script
//! says so ([`Gated::checkpoint`]), and after a conflict in one of its transactions, because recipes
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
pub enum Call {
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
    AwaitExpiry,
}

/// The response to an [`Call`].
#[derive(Clone, Debug)]
pub enum Reply {
    Range(Result<RangeResponse, Failure>),
    Txn(Result<TxnResponse, Failure>),
    Granted(Result<i64, Failure>),
    KeptAlive(Option<i64>),
    Revoked(bool),
    TimeToLive(Option<TimeLeft>),
    Change(Change),
    Expired,
}

/// Code of a client. It can be run from the beginning any number of times.
pub type Script = Box<dyn Fn(Gated) -> Pin<Box<dyn Future<Output = Outcome>>>>;

/// The result of a script, as a value and as text.
#[derive(Clone)]
pub struct Outcome(pub Arc<dyn Any + Send + Sync>, pub String);

/// State of a client.
#[derive(Clone, Default)]
pub struct ClientState {
    /// The next request, or `None` if the client has ended.
    pub pending: Option<Call>,
    pub outcome: Option<Outcome>,
    pub knowledge: Knowledge,
    /// The last call was a read.
    pub reading: bool,
    /// Watched ranges, each with the first revision that has not been delivered.
    pub watches: BTreeMap<usize, (Vec<u8>, Vec<u8>, i64)>,
}

#[derive(Clone, Default)]
pub struct Knowledge {
    pub received: Vec<u8>,
    /// The part of `received` that remains after a conflict.
    pub committed: Vec<u8>,
    /// Number of conflicts since the last successful transaction.
    pub conflicts: u32,
}

/// The store as a client sees it.
#[derive(Clone)]
pub struct Gated(Arc<Mutex<Gate>>);

#[derive(Default)]
struct Gate {
    responses: Vec<Reply>,
    cursor: usize,
    state: ClientState,
    /// The current call waits for a change and has been pending once, which every such call is
    /// before it returns.
    waited: bool,
    next_watch: usize,
    forget_txns: bool,
    /// The client's knowledge when its script last started over.
    checkpoint: Vec<u8>,
}

pub struct GatedWatch {
    client: Gated,
    number: usize,
}

/// Returns the state of a client that has received these responses.
pub fn state_after(script: &Script, responses: Vec<Reply>, forget_txns: bool) -> ClientState {
    let client = Gated::with_responses(responses);
    client.gate().forget_txns = forget_txns;
    let mut future = script(client.clone());
    match client.resume(&mut future) {
        Some(outcome) => ClientState { outcome: Some(outcome), ..ClientState::default() },
        None => client.gate().state.clone(),
    }
}

/// Runs a client to its end, with the responses from `respond`.
pub fn run_to_end<T, F: Future<Output = T> + 'static>(
    action: &impl Fn(Gated) -> F,
    mut respond: impl FnMut(&Call) -> Reply,
) -> T {
    let client = Gated::with_responses(Vec::new());
    let mut future: Pin<Box<dyn Future<Output = T>>> = Box::pin(action(client.clone()));

    loop {
        if let Some(value) = client.resume(&mut future) {
            return value;
        }

        let request = client.gate().state.pending.take().expect("a blocked client has a pending request");
        let response = respond(&request);
        client.gate().responses.push(response);
    }
}

impl Call {
    /// Returns whether the request changes nothing that other clients can see.
    pub fn is_read(&self) -> bool {
        match self {
            Call::Range(_) => true,
            Call::Txn(txn) => !has_writes(txn),
            _ => false,
        }
    }

    /// Returns the transaction if it is meant to change something.
    pub fn write_txn(&self) -> Option<&TxnRequest> {
        match self {
            Call::Txn(txn) if has_writes(txn) => Some(txn),
            _ => None,
        }
    }

    /// Returns whether the response depends on actions of other clients.
    pub fn is_wait(&self) -> bool {
        matches!(self, Call::Next { .. } | Call::AwaitExpiry)
    }

    pub fn bytes(&self) -> Vec<u8> {
        match self {
            Call::Range(range) => range.encode_to_vec(),
            Call::Txn(txn) => txn.encode_to_vec(),
            other => format!("{other:?}").into_bytes(),
        }
    }
}

fn has_writes(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    !operations.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}

impl Reply {
    pub fn bytes(&self) -> Vec<u8> {
        match self {
            Reply::Range(Ok(response)) => response.encode_to_vec(),
            Reply::Txn(Ok(response)) => response.encode_to_vec(),
            Reply::Change(change) => change_bytes(change),
            other => format!("{other:?}").into_bytes(),
        }
    }
}

pub fn change_bytes(change: &Change) -> Vec<u8> {
    let mut bytes = change.revision.to_string().into_bytes();
    for event in &change.events {
        append_field(&mut bytes, &event.encode_to_vec());
    }
    bytes
}

fn append_field(buffer: &mut Vec<u8>, field: &[u8]) {
    buffer.extend((field.len() as u32).to_be_bytes());
    buffer.extend(field);
}

impl Gate {
    fn next_response(&mut self, request: &Call) -> Option<Reply> {
        if request.is_wait() && !std::mem::replace(&mut self.waited, true) {
            return None;
        }
        let Some(response) = self.responses.get(self.cursor).cloned() else {
            self.state.pending = Some(request.clone());
            return None;
        };

        self.cursor += 1;
        self.waited = false;
        self.state.pending = None;
        self.state.reading = request.is_read();
        self.learn(request, &response);
        Some(response)
    }

    fn learn(&mut self, request: &Call, response: &Reply) {
        let Knowledge { received, committed, conflicts } = &mut self.state.knowledge;
        let (true, Reply::Txn(response)) = (request.write_txn().is_some(), response) else {
            return append_field(received, &response.bytes());
        };

        match response {
            Ok(txn) if txn.succeeded => {
                if self.forget_txns {
                    committed.clone_from(&self.checkpoint);
                    append_field(committed, b"done");
                } else {
                    append_field(committed, &request.bytes());
                    append_field(committed, &txn.encode_to_vec());
                }
                *conflicts = 0;
                received.clone_from(committed);
            }
            Ok(_) => {
                *conflicts += 1;
                received.clone_from(committed);
                append_field(received, b"conflict");
            }
            Err(failure) => {
                received.clone_from(committed);
                append_field(received, failure.to_string().as_bytes());
            }
        }
    }
}

impl Gated {
    fn with_responses(responses: Vec<Reply>) -> Gated {
        Gated(Arc::new(Mutex::new(Gate { responses, ..Gate::default() })))
    }

    fn gate(&self) -> MutexGuard<'_, Gate> {
        self.0.lock().unwrap()
    }

    /// Runs the client until it ends or sends its next request.
    fn resume<T>(&self, future: &mut Pin<Box<dyn Future<Output = T>>>) -> Option<T> {
        for _ in 0..10_000 {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                let gate = self.gate();
                assert!(gate.cursor == gate.responses.len(), "the script is not deterministic");
                return Some(value);
            }
            if self.gate().state.pending.is_some() {
                return None;
            }
        }
        panic!("the script waits for something other than the store");
    }

    /// Marks the point where the script starts over. Of all earlier responses, only `state` still
    /// matters.
    pub fn checkpoint(&self, state: &impl fmt::Debug) {
        let mut gate = self.gate();
        let checkpoint = format!("{state:?}").into_bytes();
        gate.checkpoint.clone_from(&checkpoint);
        gate.state.knowledge =
            Knowledge { received: checkpoint.clone(), committed: checkpoint, conflicts: 0 };
        gate.state.reading = false;
    }

    /// Returns whether the client is about to send a request other than a wait for a change.
    pub fn has_pending_call(&self) -> bool {
        self.gate().state.pending.as_ref().is_some_and(|request| !request.is_wait())
    }

    /// Waits until a session has ended. All ends since the last call are reported as one.
    pub async fn await_expiry(&self) {
        self.call(Call::AwaitExpiry).await;
    }

    async fn call(&self, request: Call) -> Reply {
        poll_fn(|context| {
            // A set of concurrent futures polls only those that were woken.
            context.waker().wake_by_ref();
            self.gate().next_response(&request).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Prints no state: the values that contain a `Gated` already distinguish what a client knows.
impl fmt::Debug for Gated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gated")
    }
}

impl fmt::Debug for GatedWatch {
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
    type Changes = GatedWatch;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        call!(self, Call::Txn(txn), Reply::Txn)
    }

    async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        call!(self, Call::Range(range), Reply::Range)
    }

    /// Registers the watch without a request. Since it starts at a given revision, its events do
    /// not depend on when it is opened.
    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<GatedWatch, Failure> {
        let mut gate = self.gate();
        let number = gate.next_watch;
        gate.next_watch += 1;
        gate.state.watches.insert(number, (key, range_end, from));
        Ok(GatedWatch { client: self.clone(), number })
    }

    async fn grant(&self, lease: i64, _ttl_s: i64) -> Result<i64, Failure> {
        call!(self, Call::Grant(lease), Reply::Granted)
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        Ok(call!(self, Call::KeepAlive(lease), Reply::KeptAlive))
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        Ok(call!(self, Call::Revoke(lease), Reply::Revoked))
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        Ok(call!(self, Call::TimeToLive(lease), Reply::TimeToLive))
    }
}

impl Changes for GatedWatch {
    async fn next(&mut self) -> Result<Change, Failure> {
        let (key, range_end, from) = self.client.gate().state.watches[&self.number].clone();
        let change = call!(self.client, Call::Next { key, range_end, from }, Reply::Change);
        if let Some((_, _, from)) = self.client.gate().state.watches.get_mut(&self.number) {
            *from = change.revision + 1;
        }
        Ok(change)
    }
}

impl Drop for GatedWatch {
    fn drop(&mut self) {
        if let Ok(mut gate) = self.client.0.lock() {
            gate.state.watches.remove(&self.number);
        }
    }
}
