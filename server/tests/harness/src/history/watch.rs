//! The record of one watch, which may resume on several connections.

use bytes::Bytes;
use tenure_state::Interval;

use super::{Change, Event, Header, Moment};

/// A watch that must receive every event in its range from the revision `from` on.
#[derive(Clone, Debug)]
pub struct Watch {
    pub key: Bytes,
    pub range_end: Bytes,
    pub from: i64,
    /// Set if the events must contain the previous key-value pairs.
    pub prev_kv: bool,
    pub segments: Vec<Segment>,
}

/// The part of a watch that used one connection.
#[derive(Clone, Debug)]
pub struct Segment {
    pub member: usize,
    pub deliveries: Vec<Delivery>,
}

/// One response of a watch.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub at: Moment,
    pub header: Header,
    /// Empty for a progress notification.
    pub events: Vec<Event>,
}

impl Watch {
    /// Creates a watch with previous key-value pairs. The range is in etcd's notation.
    pub fn new(key: &[u8], range_end: &[u8], from: i64) -> Watch {
        Watch {
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(range_end),
            from,
            prev_kv: true,
            segments: Vec::new(),
        }
    }

    pub fn interval(&self) -> Interval {
        Interval::new(&self.key, &self.range_end)
    }

    /// Records that the watch has a new connection.
    pub fn start_segment(&mut self, member: usize) {
        self.segments.push(Segment { member, deliveries: Vec::new() });
    }

    /// Records a response on the current connection. Panics if there has been none.
    pub fn record(&mut self, delivery: Delivery) {
        self.segments.last_mut().expect("the watch has a connection").deliveries.push(delivery);
    }

    pub fn deliveries(&self) -> impl DoubleEndedIterator<Item = &Delivery> {
        self.segments.iter().flat_map(|segment| &segment.deliveries)
    }

    /// Returns the revision from which the watch must resume.
    pub fn next_revision(&self) -> i64 {
        let last_event = self.deliveries().rev().find_map(|delivery| delivery.events.last());
        last_event.map_or(self.from, |event| event.revision() + 1)
    }

    /// Returns the received events without their previous pairs, grouped by revision.
    pub fn changes(&self) -> Vec<Change> {
        let events = self.deliveries().flat_map(|delivery| &delivery.events);
        let events: Vec<Event> = events.map(Event::without_prev_kv).collect();

        let revisions = events.chunk_by(|left, right| left.revision() == right.revision());
        revisions.map(|events| Change { revision: events[0].revision(), events: events.to_vec() }).collect()
    }
}
