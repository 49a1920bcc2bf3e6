//! The cluster that a client talks to. A recovered cluster has a new ID and may have lost sessions,
//! writes and users, so nothing that the client knows may be carried over to it unnoticed. This file
//! has the rule of "Cluster IDs" in `docs/internals/holder-protocol.md`.
//!
//! Each move to another cluster begins a *generation*. Sessions, watches and calls remember theirs,
//! and end or start afresh when it is over.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use tenure_proto::etcdserverpb::ResponseHeader;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderValue;

use super::error::{Error, Mismatch, OtherCluster};
use super::login::Login;
use super::split::report;

/// Size of gRPC's prefix of a message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// Size of the longest encoded response header: a tag, a length, and four tagged 64-bit numbers.
const HEADER_BYTES_MAX: usize = 2 + 4 * 11;
/// The tag of field 1, which is the header in every response.
const HEADER_TAG: u8 = 0x0a;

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
    /// The highest revision seen.
    revision: i64,
    /// The cluster that was last rejected, so that retries do not repeat the warning.
    rejected: u64,
    /// Clusters that have responded while the pinned one served, and whether each is its successor.
    rivals: BTreeMap<u64, bool>,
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
        self.state.borrow().revision
    }

    /// Returns the cluster ID of `generation` as metadata, or `None` before the first response.
    pub fn metadata(&self, generation: Generation) -> Option<HeaderValue> {
        self.state.borrow().ids.get(generation).map(|(_, metadata)| metadata.clone())
    }

    /// Fails with the reason [`CLUSTER_CHANGED`](crate::CLUSTER_CHANGED) if `generation` is over.
    pub fn check(&self, generation: Generation) -> Result<(), Error> {
        match self.state.borrow().ids.get(generation..) {
            Some([(old, _), .., (new, _)]) => Err(Error::cluster_changed(format!(
                "cluster {old:x} was replaced by cluster {new:x}, probably by a recovery"
            ))),
            _ => Ok(()),
        }
    }

    /// Waits until `generation` is over.
    pub async fn ended(&self, generation: Generation) {
        // Cannot fail: `self` owns the sender.
        let _ = self.state.subscribe().wait_for(|state| state.generation() != generation).await;
    }

    /// Records that a call of `generation` was answered by cluster `id` at `revision`, and moves to
    /// that cluster if it may be the successor. Fails if the response must not be passed on.
    pub fn observe(&self, generation: Generation, id: u64, revision: i64) -> Result<(), Mismatch> {
        // A member that has no cluster yet reports the ID 0.
        if id == 0 {
            return Ok(());
        }

        let mut result = Ok(());
        self.state.send_if_modified(|state| {
            let previous = state.generation();
            result = state.observe(id, revision);
            if state.generation() != generation {
                result = Err(result.clone().err().unwrap_or(Mismatch::Moved));
            }

            let has_moved = state.generation() != previous;
            if has_moved {
                self.login.forget();
            }
            has_moved
        });
        result
    }

    /// Returns whether [`ClusterPin::observe`] would move to `other`.
    pub fn would_move(&self, generation: Generation, other: OtherCluster) -> bool {
        let state = self.state.borrow();
        state.generation() == generation
            && other.id != 0
            && state.objection(other.id, other.revision).is_none()
    }

    /// Records that `other` has responded while the pinned cluster served.
    pub fn record_rival(&self, other: OtherCluster) {
        self.state.send_if_modified(|state| {
            state.rivals.insert(other.id, other.is_successor);
            false
        });
    }

    /// Returns the mismatch for a call of `generation` at cluster `id`. `reason` is a relative clause.
    pub fn reject(&self, generation: Generation, id: u64, reason: &str) -> Mismatch {
        let pinned = self.id(generation);
        let mut mismatch = Mismatch::Moved;
        self.state.send_if_modified(|state| {
            mismatch = state.reject(id, pinned, reason);
            false
        });
        mismatch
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

    /// Returns why the client must not move to another cluster, as a relative clause.
    fn objection(&self, id: u64, revision: i64) -> Option<String> {
        if self.ids.iter().any(|(left, _)| *left == id) {
            Some("which this client has left".to_owned())
        } else if revision < self.revision {
            Some(format!("whose revision {revision} is below {}", self.revision))
        } else {
            (self.rivals.get(&id) == Some(&false)).then(|| "which has served beside it".to_owned())
        }
    }

    /// Pins the cluster `id`, unless there is an objection.
    fn observe(&mut self, id: u64, revision: i64) -> Result<(), Mismatch> {
        match self.ids.last().map(|(pinned, _)| *pinned) {
            None => self.pin(id),
            Some(pinned) if pinned == id => {}
            Some(pinned) => {
                if let Some(objection) = self.objection(id, revision) {
                    return Err(self.reject(id, pinned, &objection));
                }
                tracing::warn!("cluster {pinned:x} was replaced by cluster {id:x}; all sessions are lost");
                self.pin(id);
            }
        }

        self.revision = self.revision.max(revision);
        Ok(())
    }

    fn pin(&mut self, id: u64) {
        let metadata = HeaderValue::try_from(format!("{id:x}")).expect("digits are a valid header value");
        self.ids.push((id, metadata));
    }

    fn reject(&mut self, id: u64, pinned: u64, reason: &str) -> Mismatch {
        let text = format!(
            "expected cluster {pinned:x}, but found cluster {id:x}, {reason}; restart the application if \
             the change is intended, or else check the endpoints or restore the data"
        );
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
    use std::assert_matches;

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

    #[test]
    fn client_moves_only_forwards_and_never_returns() {
        let pin = pinned(0xa, 10);
        assert_eq!(pin.observe(0, 0, 99), Ok(()));
        assert_eq!(pin.observe(0, 0xa, 5), Ok(()));
        assert_matches!(pin.observe(0, 0xb, 9), Err(Mismatch::Rejected(_)));
        assert_eq!(pin.check(0), Ok(()));

        assert_eq!(pin.observe(0, 0xb, 10), Err(Mismatch::Moved));
        assert_eq!(pin.observe(0, 0xb, 11), Err(Mismatch::Moved));
        assert_eq!(pin.observe(1, 0xb, 11), Ok(()));
        assert!(pin.check(0).is_err());

        for generation in [0, 1] {
            assert_matches!(pin.observe(generation, 0xa, 99), Err(Mismatch::Rejected(_)));
        }
        assert_eq!(pin.generation(), 1);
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
