//! A user's rights: the union of the permissions of all its roles, reading and writing apart. Two
//! intervals that touch are one, even if they come from different roles, as in etcd.

use tenure_proto::authpb::Permission;

use super::allows;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rights {
    read: Spans,
    write: Spans,
}

impl Rights {
    /// Merges permissions into readable and writable key ranges. Ignores permissions with an empty
    /// key or range, which earlier versions of etcd could store.
    pub fn of(permissions: impl Iterator<Item = Permission>) -> Rights {
        let mut read = Vec::new();
        let mut write = Vec::new();
        for permission in permissions {
            let Some(span) = Span::of(&permission.key, &permission.range_end) else { continue };
            let (reads, writes) = allows(permission.perm_type);
            if reads {
                read.push(span.clone());
            }
            if writes {
                write.push(span);
            }
        }

        Rights { read: Spans::merge(read), write: Spans::merge(write) }
    }

    /// Returns whether every key in the range is readable. `range_end` follows etcd's conventions.
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.read.covers(key, range_end)
    }

    /// Returns whether the whole interval may be written.
    pub fn may_write(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.write.covers(key, range_end)
    }

    /// Returns the exclusive end of the permitted range that contains `key`, or `None` if that
    /// range is unbounded. `key` must be permitted.
    pub(super) fn end_of_permission(&self, key: &[u8], for_write: bool) -> Option<&[u8]> {
        let spans = if for_write { &self.write } else { &self.read };
        debug_assert!(spans.covers(key, &[]));
        spans.last_starting_at_or_before(key)?.end.as_deref()
    }
}

/// All keys from `start` up to `end`, which is excluded. `None` means to the end of the key space.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl Span {
    /// Converts etcd's `key` and `range_end` to a span. Returns `None` if the key or the range is
    /// empty.
    fn of(key: &[u8], range_end: &[u8]) -> Option<Span> {
        // An empty range end means a single key, and a zero byte means no upper bound.
        let end = match range_end {
            _ if key.is_empty() => return None,
            // The end is exclusive, and appending a zero byte gives the next possible key.
            [] => Some([key, &[0]].concat()),
            [0] => None,
            end if end <= key => return None,
            end => Some(end.to_vec()),
        };
        Some(Span { start: key.to_vec(), end })
    }

    /// Returns whether the span is unbounded, or ends at or after `key`.
    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| end >= key)
    }

    /// Moves the span's end to `new_end` if that is later. `None` is later than any key.
    fn extend_to(&mut self, new_end: Option<Vec<u8>>) {
        let Some(end) = &self.end else { return };
        if new_end.as_ref().is_none_or(|new_end| new_end > end) {
            self.end = new_end;
        }
    }
}

/// Sorted intervals, none of which touches the next.
#[derive(Clone, Debug, Default, PartialEq)]
struct Spans(Box<[Span]>);

impl Spans {
    /// Sorts the spans and joins those that overlap or touch.
    fn merge(mut spans: Vec<Span>) -> Spans {
        spans.sort_unstable();

        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(last) if last.reaches(&span.start) => last.extend_to(span.end),
                _ => merged.push(span),
            }
        }
        debug_assert!(merged.is_sorted_by(|span, next| !span.reaches(&next.start)));
        Spans(merged.into())
    }

    /// Returns the last interval that starts at or before the key.
    fn last_starting_at_or_before(&self, key: &[u8]) -> Option<&Span> {
        self.0[..self.0.partition_point(|span| &span.start[..] <= key)].last()
    }

    /// Returns whether a single span contains the whole requested range. As in etcd, an empty range
    /// is treated as the single key `key`.
    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Some(span) = self.last_starting_at_or_before(key) else { return false };
        let Some(end) = &span.end else { return true };

        match range_end {
            // The request has no upper bound, but the span has one.
            [0] => false,
            requested_end if requested_end > key => requested_end <= &end[..],
            _ => key < &end[..],
        }
    }
}
