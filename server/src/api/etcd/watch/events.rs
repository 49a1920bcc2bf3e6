//! Turns a delivery into responses. A revision can have millions of events and must be one message
//! unless the watcher accepts fragments. So a large response is never built: one pass computes its
//! length, and a second one encodes a frame whenever the client can take one. A stream then needs
//! the memory of one frame, and none from the budget for responses.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use futures::{StreamExt, stream};
use prost::Message;
use prost::encoding::message;
use tenure_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{self, KeyValue};
use tenure_state::internal::Floors;
use tenure_state::{Delivery, Event, Fatal, Limits, Previous, Records};
use tonic::{Code, Status};

use crate::api::reply::Item;
use crate::api::status;
use crate::node::View;
use crate::retry::ErrorKind;
use crate::runtime::bulk;

/// Maximum number of events of a response that is built on the runtime thread.
const INLINE_EVENTS_MAX: usize = 256;
/// Encoded size of the events that one step measures or encodes.
const STEP_BYTES: usize = 64 << 10;
/// Number of the field `WatchResponse.events`, which is its last.
pub const EVENTS_TAG: u32 = 11;

/// Builds the watch response for a batch of events. A large batch is encoded lazily, frame by
/// frame, and is split into fragments if the watcher allows that.
pub fn respond(
    view: &Arc<View>,
    header: ResponseHeader,
    delivery: Delivery,
) -> Result<Item<WatchResponse>, Status> {
    let floors = delivery.prev_kv.then(|| view.machine().floors());
    let head = response_head(header, &delivery);

    // A small response that needs no disk read is built immediately.
    if delivery.count() <= INLINE_EVENTS_MAX && is_in_memory(&delivery) {
        let events = delivery.events().map(|event| event_to_proto(event, floors, view.store()));
        return Ok(Item::Ready(WatchResponse { events: events.collect::<Result<_, _>>()?, ..head }));
    }

    let encoder = Encoder {
        view: view.clone(),
        floors,
        head,
        unmeasured: delivery.clone(),
        unsent: delivery,
        measured_bytes: 0,
        is_sending: false,
    };
    Ok(Item::Encoded(stream::try_unfold(encoder, Encoder::next_frame).boxed()))
}

/// Returns the response to a delivery without its events.
pub fn response_head(header: ResponseHeader, delivery: &Delivery) -> WatchResponse {
    WatchResponse {
        header: Some(header),
        watch_id: delivery.watch_id.0,
        fragment: delivery.fragment,
        ..WatchResponse::default()
    }
}

/// Returns whether the response needs no read from the store.
pub fn is_in_memory(delivery: &Delivery) -> bool {
    !delivery.prev_kv || !delivery.events().any(|event| matches!(event.previous, Previous::At(_)))
}

/// Returns the value that an event replaced, if `floors` is given and the event is newer than the
/// compaction.
pub fn readable_previous(event: &Event, floors: Option<Floors>) -> &Previous {
    let is_readable = floors.is_some_and(|floors| event.record_id.revision() > floors.of(&event.key));
    if is_readable { &event.previous } else { &Previous::Nothing }
}

/// Encodes a large delivery in two passes: one measures a message, the other writes its frames.
struct Encoder {
    view: Arc<View>,
    /// `None` if replaced values are not wanted.
    floors: Option<Floors>,
    /// The response without its events.
    head: WatchResponse,
    unmeasured: Delivery,
    unsent: Delivery,
    /// Encoded size of the events that are measured and not sent.
    measured_bytes: usize,
    /// The current message is measured, and its head is sent.
    is_sending: bool,
}

impl Encoder {
    /// Runs steps on a blocking thread until one yields a frame. Returns `None` at the end.
    async fn next_frame(mut self) -> Result<Option<(Bytes, Encoder)>, Status> {
        while self.unsent.count() > 0 {
            // The encoder moves to the blocking thread and back.
            let result;
            (result, self) = bulk::run(move || (self.step(), self)).await.map_err(|_| status::stopped())?;

            let frame = result?;
            if !frame.is_empty() {
                return Ok(Some((frame.into(), self)));
            }
        }
        Ok(None)
    }

    /// Returns the next frame, which is empty while the message is being measured.
    fn step(&mut self) -> Result<Vec<u8>, Status> {
        let mut frame = Vec::new();
        if !self.is_sending {
            let is_measured = self.measure()?;
            if !is_measured {
                return Ok(frame);
            }
            self.encode_head(&mut frame)?;
        }

        self.encode_events(&mut frame)?;
        // Once all measured bytes are encoded, the next step measures the next message.
        self.is_sending = self.measured_bytes > 0;
        frame.shrink_to_fit();
        Ok(frame)
    }

    /// Adds the encoded size of the next events, about [`STEP_BYTES`], to the current message.
    /// Returns true once the whole message has been measured.
    ///
    /// The fragment size limit is enforced again here, because the delivery was sized with
    /// estimates for previous values that are on disk.
    fn measure(&mut self) -> Result<bool, Status> {
        let bytes_max = if self.unsent.may_split { Limits::default().fragment_bytes } else { usize::MAX };
        let step_end = self.measured_bytes + STEP_BYTES;
        let mut count = 0;
        let mut is_full = false;

        for event in self.unmeasured.events() {
            let encodable = event_to_proto(event, self.floors, self.view.store())?;
            let size = message::encoded_len(EVENTS_TAG, &encodable);
            // A fragment takes at least one event, however large.
            is_full = self.measured_bytes > 0 && self.measured_bytes + size > bytes_max;
            if is_full || self.measured_bytes >= step_end {
                break;
            }
            self.measured_bytes += size;
            count += 1;
        }

        // The message is a fragment if more events follow the measured ones.
        let measured = self.unmeasured.take_front(count);
        self.head.fragment = measured.fragment;
        Ok(is_full || self.unmeasured.count() == 0)
    }

    /// Appends gRPC's prefix and the fields before the events.
    fn encode_head(&self, frame: &mut Vec<u8>) -> Result<(), Status> {
        let bytes = self.head.encoded_len() + self.measured_bytes;
        let length =
            u32::try_from(bytes).map_err(|_| {
                ErrorKind::Unanswerable.status(Code::ResourceExhausted, format!(
                "tenure: a watch response of {bytes} bytes exceeds gRPC's limit of 4 GiB; set `fragment`"
            ))
            })?;

        frame.put_u8(0); // Not compressed.
        frame.put_u32(length);
        self.head.encode_raw(frame);
        Ok(())
    }

    /// Appends measured events until the frame has [`STEP_BYTES`] or the message is complete. Fails
    /// if their size has changed since they were measured.
    fn encode_events(&mut self, frame: &mut Vec<u8>) -> Result<(), Status> {
        let measured_count = self.unsent.count() - self.unmeasured.count();
        let start = frame.len();
        let mut encoded_count = 0;
        for event in self.unsent.events().take(measured_count) {
            let encodable = event_to_proto(event, self.floors, self.view.store())?;
            message::encode(EVENTS_TAG, &encodable, frame);
            encoded_count += 1;
            if frame.len() >= STEP_BYTES {
                break;
            }
        }
        self.unsent.take_front(encoded_count);

        // The measured bytes must run out exactly at the last event. A mismatch means that a
        // compaction removed a previous value after it was measured.
        let encoded_bytes = frame.len() - start;
        let matches_measurement = if encoded_count == measured_count {
            encoded_bytes == self.measured_bytes
        } else {
            encoded_bytes < self.measured_bytes
        };
        if !matches_measurement {
            let text = "tenure: previous values were compacted while being sent; recreate the watch";
            return Err(ErrorKind::Shed.status(Code::Unavailable, text));
        }

        self.measured_bytes -= encoded_bytes;
        Ok(())
    }
}

/// Converts an event to protobuf. If `floors` (the compaction revisions) is given, includes the
/// key's previous value unless that value has been compacted.
fn event_to_proto(
    event: &Event,
    floors: Option<Floors>,
    records: &impl Records,
) -> Result<mvccpb::Event, Status> {
    let to_status = |fatal: Fatal| status::from_error(fatal.into());
    let previous = match readable_previous(event, floors) {
        Previous::Nothing => None,
        Previous::Record(record) => Some(record.clone()),
        Previous::At(record_id) => records.record(*record_id).map_err(to_status)?,
    };

    let prev_kv = previous.map(KeyValue::decode).transpose();
    let prev_kv = prev_kv.map_err(|error| to_status(Fatal(format!("cannot decode a record: {error}"))))?;
    let r#type = if event.record_id.tombstone { EventType::Delete } else { EventType::Put };
    Ok(mvccpb::Event { r#type: r#type.into(), kv: Some(event.key_value()), prev_kv })
}
