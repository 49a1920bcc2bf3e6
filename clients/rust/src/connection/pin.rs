//! The cluster that a client talks to. A recovered cluster has a new ID and may have lost sessions,
//! writes and users, so nothing that the client knows may be carried over to it unnoticed.
//! `following.rs` decides when it moves.
//!
//! Each move to another cluster begins a *generation*. Sessions, watches and calls remember theirs,
//! and end or start afresh when it is over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use tenure_proto::etcdserverpb::ResponseHeader;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderValue;

use super::clock::Moment;
use super::error::{Error, Mismatch, OtherCluster};
use super::login::Login;
use super::split::report;

/// Size of gRPC's prefix of a message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// Size of the longest encoded response header: a tag, a length, and four tagged 64-bit numbers.
const HEADER_BYTES_MAX: usize = 2 + 4 * 11;
/// The tag of field 1, which is the header in every response.
const HEADER_TAG: u8 = 0x0a;

/// Stands in for the TTL of former holders, if this client has opened no session.
const TTL_DEFAULT: Duration = Duration::from_secs(15);

/// The number of times that a client has moved to another cluster.
pub(crate) type Generation = usize;

pub(crate) struct ClusterPin {
    /// Notifies its receivers when a generation ends.
    state: watch::Sender<State>,
    login: Arc<Login>,
    /// The Raft term of the latest response.
    term: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The cluster ID of each generation, also as metadata. Empty before the first response.
    ids: Vec<(u64, HeaderValue)>,
    current: Pinned,
    /// The cluster that was last rejected, so that retries do not repeat the warning.
    rejected: u64,
    /// The clusters that a pinned one has replaced.
    replaced: BTreeSet<u64>,
    /// The clusters that have responded while a pinned one served.
    bystanders: BTreeSet<u64>,
    /// When the last move was, to a cluster that did not replace its predecessor, and that one's TTL.
    unrelated_move: Option<(Moment, Duration)>,
}

/// What the client knows of the cluster of the current generation.
#[derive(Default)]
struct Pinned {
    /// The highest revision seen.
    revision: i64,
    responses: u64,
    /// The longest TTL of a session.
    ttl: Option<Duration>,
    /// The other clusters that have executed a request since this one's last response.
    ignorers: BTreeMap<SocketAddr, u64>,
    /// Why no endpoint has been of use for a minute.
    stranded: Option<String>,
}

impl ClusterPin {
    pub fn new(login: Arc<Login>) -> ClusterPin {
        ClusterPin { state: watch::Sender::default(), login, term: AtomicU64::new(0) }
    }

    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    pub fn generation(&self) -> Generation {
        self.state.borrow().generation()
    }

    /// Returns the highest revision that any response has had.
    pub fn revision(&self) -> i64 {
        self.state.borrow().current.revision
    }

    /// Returns the cluster ID of `generation` as metadata, or `None` before the first response.
    pub fn metadata(&self, generation: Generation) -> Option<HeaderValue> {
        self.state.borrow().ids.get(generation).map(|(_, metadata)| metadata.clone())
    }

    /// Fails with the reason [`CLUSTER_CHANGED`](crate::CLUSTER_CHANGED) if `generation` is over.
    pub fn check(&self, generation: Generation) -> Result<(), Error> {
        match self.state.borrow().ids.get(generation..) {
            Some([(old, _), (new, _), ..]) => Err(Error::cluster_changed(format!(
                "cluster {old:x} was replaced by cluster {new:x}, as by a recovery"
            ))),
            _ => Ok(()),
        }
    }

    /// Waits until `generation` is over.
    pub async fn ended(&self, generation: Generation) {
        // Cannot fail: `self` owns the sender.
        let _ = self.state.subscribe().wait_for(|state| state.generation() != generation).await;
    }

    /// Records that a call of `generation` was answered by cluster `id` at `revision`. Fails if the response
    /// must not be passed on.
    pub fn observe(&self, generation: Generation, id: u64, revision: i64) -> Result<(), Mismatch> {
        // A member that has no cluster yet reports the ID 0.
        if id == 0 {
            return Ok(());
        }

        self.update(|state| {
            if state.ids.is_empty() {
                state.pin(id);
            }
            if state.generation() != generation {
                return Err(Mismatch::Moved);
            }
            if state.ids[generation].0 != id {
                return Err(Mismatch::Ignored(id));
            }

            let current = &mut state.current;
            current.revision = current.revision.max(revision);
            current.responses += 1;
            current.stranded = None;
            current.ignorers.clear();
            Ok(())
        })
    }

    /// Moves from `generation` to `other`, unless the client must not. Returns whether it has moved.
    pub fn follow(&self, generation: Generation, other: OtherCluster) -> bool {
        self.state.send_if_modified(|state| {
            let Some(&(pinned, _)) = state.ids.get(generation) else { return false };
            if state.generation() != generation || state.objection(other).is_some() {
                return false;
            }

            let text = format!("cluster {pinned:x} was replaced by cluster {:x}", other.id);
            if other.is_successor {
                tracing::warn!("{text}; all sessions are lost");
                state.replaced.insert(pinned);
            } else {
                report(format!("{text}, which was not recovered from it; all sessions are lost"));
                state.unrelated_move = Some((Moment::now(), state.current.ttl.unwrap_or(TTL_DEFAULT)));
            }
            state.pin(other.id);
            self.login.forget();
            true
        })
    }

    /// Returns the mismatch for a call of `generation` that cluster `id` has refused.
    pub fn reject(&self, generation: Generation, id: u64) -> Mismatch {
        self.update(|state| state.reject(generation, id))
    }

    /// Returns why the client must never move to `other`, as a relative clause.
    pub fn objection(&self, other: OtherCluster) -> Option<&'static str> {
        self.state.borrow().objection(other)
    }

    pub fn record_replaced(&self, clusters: &[u64]) {
        self.update(|state| state.replaced.extend(clusters));
    }

    pub fn record_bystanders(&self, clusters: impl IntoIterator<Item = u64>) {
        self.update(|state| state.bystanders.extend(clusters));
    }

    pub fn record_ignorer(&self, address: SocketAddr, id: u64) {
        self.update(|state| state.current.ignorers.insert(address, id));
    }

    /// Returns the other cluster that has lately executed a request at `address`.
    pub fn ignorer(&self, address: SocketAddr) -> Option<OtherCluster> {
        let id = *self.state.borrow().current.ignorers.get(&address)?;
        Some(OtherCluster { id, is_successor: false })
    }

    pub fn record_session(&self, ttl: Duration) {
        self.update(|state| state.current.ttl = state.current.ttl.max(Some(ttl)));
    }

    /// Returns the time within which the holders of the pinned cluster stop without it.
    pub fn ttl(&self) -> Duration {
        self.state.borrow().current.ttl.unwrap_or(TTL_DEFAULT)
    }

    /// Returns the number of responses from the pinned cluster.
    pub fn responses(&self) -> u64 {
        self.state.borrow().current.responses
    }

    pub fn set_stranded(&self, reason: Option<String>) {
        self.update(|state| state.current.stranded = reason);
    }

    /// Returns the error that ends loops, once no endpoint has been of use for a minute.
    pub fn stranded(&self) -> Option<Error> {
        self.state.borrow().current.stranded.clone().map(Error::wrong_cluster)
    }

    /// Returns the time until which instances may still be missing, if the client has ever moved to a
    /// cluster that did not replace its own.
    pub fn refilled_at(&self) -> Option<Moment> {
        self.state.borrow().unrelated_move.map(|(moved_at, ttl)| moved_at.after(ttl))
    }

    /// Changes the state without ending the generation.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut result = None;
        self.state.send_if_modified(|state| {
            result = Some(change(state));
            false
        });
        result.expect("the closure has run")
    }

    /// Returns the cluster ID of `generation`, or 0 before the first response.
    pub fn id(&self, generation: Generation) -> u64 {
        self.state.borrow().ids.get(generation).map_or(0, |(id, _)| *id)
    }

    /// Observes the header at the `start` of an encoded response, if it has one.
    pub fn observe_response(&self, generation: Generation, start: &[u8]) -> Result<(), Mismatch> {
        if let [HEADER_TAG, field @ ..] = start
            && let Ok(header) = ResponseHeader::decode_length_delimited(field)
        {
            self.observe(generation, header.cluster_id, header.revision)?;
            if header.raft_term != 0 {
                self.term.store(header.raft_term, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

impl State {
    fn generation(&self) -> Generation {
        self.ids.len().saturating_sub(1)
    }

    fn objection(&self, other: OtherCluster) -> Option<&'static str> {
        if self.replaced.contains(&other.id) {
            Some("which was replaced")
        } else {
            (self.bystanders.contains(&other.id) && !other.is_successor)
                .then_some("which has served beside it")
        }
    }

    fn pin(&mut self, id: u64) {
        let metadata = HeaderValue::try_from(format!("{id:x}")).expect("digits are a valid header value");
        self.ids.push((id, metadata));
        self.current = Pinned::default();
    }

    fn reject(&mut self, generation: Generation, id: u64) -> Mismatch {
        let pinned = match self.ids.last() {
            Some((pinned, _)) if self.generation() == generation => *pinned,
            _ => return Mismatch::Moved,
        };

        let sequel = self.objection(OtherCluster { id, is_successor: false }).map_or(
            "which this client follows once all its endpoints have led there for one TTL".to_owned(),
            |objection| format!("{objection}; check the endpoints"),
        );
        let text = format!("expected cluster {pinned:x}, but found cluster {id:x}, {sequel}");
        if std::mem::replace(&mut self.rejected, id) != id {
            report(format!("skipping an endpoint: {text}"));
        }
        Mismatch::Rejected(text)
    }
}

/// A response body that reports the header of each message to the pin. On a mismatch it fails before
/// the message is complete, with a status whose source is the [`Mismatch`]. All responses pass
/// through it, whatever their type, so none from a server that ignores the metadata is passed on.
pub(crate) struct CheckedBody {
    body: Body,
    pin: Arc<ClusterPin>,
    generation: Generation,
    /// The first bytes of the current message, until they include its header.
    start: Vec<u8>,
    /// Number of bytes of the current message that follow its checked start.
    unchecked: usize,
}

impl CheckedBody {
    pub fn wrap(body: Body, pin: Arc<ClusterPin>, generation: Generation) -> Body {
        Body::new(CheckedBody { body, pin, generation, start: Vec::new(), unchecked: 0 })
    }

    /// Checks the headers in the next bytes of the body. Frames may end anywhere in a message.
    fn check(&mut self, mut data: &[u8]) -> Result<(), Mismatch> {
        while !data.is_empty() {
            if self.unchecked > 0 {
                let count = self.unchecked.min(data.len());
                self.unchecked -= count;
                data = &data[count..];
                continue;
            }

            let count = (self.start_bytes() - self.start.len()).min(data.len());
            self.start.extend_from_slice(&data[..count]);
            data = &data[count..];
            if self.start.len() < self.start_bytes() {
                continue;
            }

            self.pin.observe_response(self.generation, &self.start[PREFIX_BYTES..])?;
            self.unchecked = self.message_bytes().saturating_sub(HEADER_BYTES_MAX);
            self.start.clear();
        }
        Ok(())
    }

    /// Returns the length of the current message, or 0 while its prefix is incomplete.
    fn message_bytes(&self) -> usize {
        let length = self.start.get(1..).and_then(<[u8]>::first_chunk);
        length.map_or(0, |length| u32::from_be_bytes(*length) as usize)
    }

    /// Returns the number of bytes that `start` needs, as far as that is known.
    fn start_bytes(&self) -> usize {
        PREFIX_BYTES + self.message_bytes().min(HEADER_BYTES_MAX)
    }
}

impl HttpBody for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.check(data).map_err(|mismatch| Status::from_error(Box::new(mismatch)))?;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::etcdserverpb::RangeResponse;
    use tenure_proto::mvccpb::KeyValue;

    use super::*;

    fn pinned(id: u64, revision: i64) -> Arc<ClusterPin> {
        let pin = Arc::new(ClusterPin::new(Arc::default()));
        assert_eq!(pin.observe(0, id, revision), Ok(()));
        pin
    }

    /// Encodes a response with the longest header and a value of `value_bytes`.
    fn response(cluster_id: u64, value_bytes: usize) -> Vec<u8> {
        let header = ResponseHeader { cluster_id, member_id: u64::MAX, revision: -1, raft_term: u64::MAX };
        let kvs = vec![KeyValue { value: vec![HEADER_TAG; value_bytes].into(), ..KeyValue::default() }];
        let message = RangeResponse { header: Some(header), kvs, ..RangeResponse::default() }.encode_to_vec();
        [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat()
    }

    fn unrelated(id: u64) -> OtherCluster {
        OtherCluster { id, is_successor: false }
    }

    fn successor(id: u64) -> OtherCluster {
        OtherCluster { id, is_successor: true }
    }

    #[test]
    fn no_response_moves_the_client_whatever_its_revision() {
        let pin = pinned(0xa, 10);
        assert_eq!(pin.observe(0, 0, 99), Ok(()));
        assert_eq!(pin.observe(0, 0xb, 99), Err(Mismatch::Ignored(0xb)));
        assert_eq!((pin.check(0), pin.revision()), (Ok(()), 10));

        assert!(pin.follow(0, unrelated(0xb)));
        assert_eq!(pin.observe(0, 0xb, 2), Err(Mismatch::Moved));
        assert_eq!((pin.observe(1, 0xb, 2), pin.revision()), (Ok(()), 2));
        assert!(pin.check(0).is_err());
    }

    #[test]
    fn client_returns_to_a_cluster_unless_that_was_replaced_or_has_served_beside_its_own() {
        let pin = pinned(0xa, 10);
        pin.record_bystanders([0xc]);
        pin.record_replaced(&[0xd]);
        assert!(!pin.follow(0, unrelated(0xc)) && !pin.follow(0, successor(0xd)));

        assert!(pin.follow(0, unrelated(0xb)) && pin.follow(1, unrelated(0xa)));
        assert!(pin.follow(2, successor(0xc)));
        assert!(!pin.follow(3, unrelated(0xa)) && !pin.follow(2, unrelated(0xe)));
    }

    #[test]
    fn foreign_header_is_found_wherever_frames_end() {
        let own = [response(u64::MAX, 200), vec![0; PREFIX_BYTES], response(u64::MAX, 0)].concat();
        let foreign = response(u64::MAX - 1, 3);

        for frame_bytes in 1..=own.len() {
            let pin = pinned(u64::MAX, 10);
            let mut body =
                CheckedBody { body: Body::empty(), pin, generation: 0, start: Vec::new(), unchecked: 0 };
            assert_eq!(own.chunks(frame_bytes).try_for_each(|frame| body.check(frame)), Ok(()));
            assert!(foreign.chunks(frame_bytes).try_for_each(|frame| body.check(frame)).is_err());
        }
    }
}
