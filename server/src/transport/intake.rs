//! Charges the memory that HTTP/2 holds for a client's request: its headers, and the bytes of its
//! body that the service has not read yet.
//!
//! The HTTP/2 library buffers up to a flow-control window for each stream, and does not tell how
//! much. A service stops reading while it waits, for example for a client that reads no responses.
//! The body is therefore moved to a backlog as it arrives, where it can be counted.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::{Full, StreamBody};
use hyper::body::Incoming;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request};

use super::Paced;
use super::requests::RequestExecutor;
use crate::budget::Charge;
use crate::methods;

/// Memory of one header besides its name and value, in bytes.
pub const HEADER_BYTES: usize = 128;
/// Maximum size of the pieces in which a backlog is passed on. A service keeps a buffer as large as
/// the largest piece.
const PIECE_BYTES: usize = 16 << 10;

/// Subjects a request to the budget. If it does not fit, reading its body fails. `window` is the
/// stream's flow-control window in bytes.
pub fn charge(request: Request<Paced<Incoming>>, window: usize, executor: &RequestExecutor) -> Request<Body> {
    let (mut head, body) = request.into_parts();
    let mut charge = Charge::new(methods::Method::at(head.uri.path()));

    let head_bytes =
        header_bytes(&head.headers) + head.uri.path_and_query().map_or(0, |path| path.as_str().len());
    if let Err(exhausted) = charge.raise(head_bytes) {
        let failure = futures::stream::iter([Err::<Frame<Bytes>, Status>(exhausted.into())]);
        return Request::from_parts(head, Body::new(StreamBody::new(failure)));
    }
    charge.hold_in(&mut head.extensions);

    Request::from_parts(head, read_ahead(body, Backlog::new(charge), window, executor))
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len()).sum()
}

/// Returns a body that yields the bytes of `body`, which `executor` keeps reading meanwhile.
fn read_ahead(
    mut body: Paced<Incoming>,
    mut backlog: Backlog,
    window: usize,
    executor: &RequestExecutor,
) -> Body {
    // Most requests have arrived together with their headers.
    let _ = backlog.poll_fill(&mut body, window, &mut Context::from_waker(Waker::noop()));
    if matches!(backlog.end, Some(Ok(()))) {
        return Body::new(Full::new(backlog.charge.attach(backlog.bytes)));
    }

    let backlog = Arc::new(Mutex::new(backlog));
    let reader = Reader { backlog: backlog.clone(), taken: Bytes::new() };
    executor.execute(poll_fn(move |context| {
        let mut backlog = backlog.lock();
        backlog.filler = Some(context.waker().clone());
        backlog.poll_fill(&mut body, window, context)
    }));
    Body::new(reader)
}

/// The bytes of a body that have arrived and that its [`Reader`] has not taken.
struct Backlog {
    bytes: Vec<u8>,
    charge: Charge,
    /// Set once no more bytes are added.
    end: Option<Result<(), Status>>,
    /// Set while the backlog is full, and the client is held back by flow control.
    is_full: bool,
    reader: Option<Waker>,
    filler: Option<Waker>,
}

impl Backlog {
    fn new(charge: Charge) -> Backlog {
        Backlog { bytes: Vec::new(), charge, end: None, is_full: false, reader: None, filler: None }
    }

    /// Moves bytes from `body` until the backlog has `window` bytes. Completes at the body's end.
    fn poll_fill(
        &mut self,
        body: &mut Paced<Incoming>,
        window: usize,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        while self.end.is_none() {
            if self.is_full {
                return Poll::Pending;
            }

            match ready!(Pin::new(&mut *body).poll_frame(context)) {
                Some(Ok(frame)) => self.push(&frame.into_data().unwrap_or_default(), window),
                Some(Err(error)) => self.end = Some(Err(Status::from_error(error.into()))),
                None => self.end = Some(Ok(())),
            }
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
        Poll::Ready(())
    }

    fn push(&mut self, data: &[u8], window: usize) {
        let length = self.bytes.len() + data.len();
        self.is_full = length >= window;

        // Behind a full backlog, the library buffers up to another window.
        match self.charge.raise(if self.is_full { length + window } else { length }) {
            Ok(()) => self.bytes.extend_from_slice(data),
            Err(exhausted) => {
                drop(self.take());
                self.end = Some(Err(exhausted.into()));
            }
        }
    }

    /// Removes all bytes, with their charge.
    fn take(&mut self) -> Bytes {
        if std::mem::take(&mut self.is_full) {
            self.wake_filler();
        }

        self.charge.take().attach(std::mem::take(&mut self.bytes))
    }

    fn wake_filler(&mut self) {
        if let Some(filler) = self.filler.take() {
            filler.wake();
        }
    }
}

/// The body that the service reads.
struct Reader {
    backlog: Arc<Mutex<Backlog>>,
    /// Bytes that have left the backlog and are not passed on yet.
    taken: Bytes,
}

impl http_body::Body for Reader {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Reader { backlog, taken } = self.get_mut();
        if taken.is_empty() {
            let mut backlog = backlog.lock();
            if backlog.bytes.is_empty() {
                let Some(end) = &mut backlog.end else {
                    backlog.reader = Some(context.waker().clone());
                    return Poll::Pending;
                };
                return Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err));
            }
            *taken = backlog.take();
        }

        let piece =
            if taken.len() > PIECE_BYTES { taken.split_to(PIECE_BYTES) } else { std::mem::take(taken) };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut backlog = self.backlog.lock();
        backlog.end = Some(Ok(()));
        backlog.wake_filler();
    }
}
