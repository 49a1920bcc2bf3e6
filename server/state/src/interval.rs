//! A range of keys, as given by etcd's `key` and `range_end`.

use std::ops::Bound;

use bytes::Bytes;

/// One key, a half-open range, or everything from a key on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Interval {
    Key(Box<[u8]>),
    /// `start <= key < end`; empty if `end <= start`.
    Range(Box<[u8]>, Box<[u8]>),
    From(Box<[u8]>),
}

impl Interval {
    /// Creates an interval. An empty `range_end` means a single key, and a single zero byte means
    /// to the end of the key space.
    pub fn new(key: &[u8], range_end: &[u8]) -> Interval {
        match range_end {
            [] => Interval::Key(key.into()),
            [0] => Interval::From(key.into()),
            end => Interval::Range(key.into(), end.into()),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Interval::Key(single) => **single == *key,
            Interval::Range(start, end) => **start <= *key && *key < **end,
            Interval::From(start) => **start <= *key,
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, Interval::Range(start, end) if end <= start)
    }

    /// Returns `key` and `range_end` as in a request.
    pub fn as_request(&self) -> (&[u8], &[u8]) {
        match self {
            Interval::Key(key) => (key, &[]),
            Interval::Range(start, end) => (start, end),
            Interval::From(start) => (start, &[0]),
        }
    }

    pub fn start(&self) -> &[u8] {
        match self {
            Interval::Key(start) | Interval::Range(start, _) | Interval::From(start) => start,
        }
    }

    /// Returns the bounds for `BTreeMap::range`. An inverted range, on which that method would
    /// panic, is converted to an empty one.
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        match self {
            Interval::Key(key) => (Bound::Included(key), Bound::Included(key)),
            Interval::Range(start, _) if self.is_empty() => (Bound::Included(start), Bound::Excluded(start)),
            Interval::Range(start, end) => (Bound::Included(start), Bound::Excluded(end)),
            Interval::From(start) => (Bound::Included(start), Bound::Unbounded),
        }
    }
}

/// The part of a range that a walk has left: `start <= key < end`. Never inverted.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    pub start: Bytes,
    /// `None` means to the end of the key space.
    pub end: Option<Bytes>,
}

impl Span {
    /// Returns `None` if the span is empty.
    pub fn new(start: Bytes, end: Option<Bytes>) -> Option<Span> {
        end.as_ref().is_none_or(|end| start < *end).then_some(Span { start, end })
    }

    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&self.start), self.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded))
    }
}
