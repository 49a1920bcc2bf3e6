//! Reads a range of keys in pages.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::range::key_after;

use crate::primitives::{Failure, Primitives};

/// A read in progress. Only its first page can be linearizable: the member has applied that revision.
pub struct Pager {
    /// The request for the next page, if there is one.
    next: Option<RangeRequest>,
    revision: i64,
    is_snapshot: bool,
}

impl Pager {
    /// Starts a read with the options and the page size of `first`. All pages have one revision, so
    /// the read fails if that is compacted meanwhile.
    pub fn new(first: RangeRequest) -> Pager {
        Pager { revision: first.revision, next: Some(first), is_snapshot: true }
    }

    /// Starts a read whose later pages may be newer than the first, so that no compaction fails it.
    pub fn latest(first: RangeRequest) -> Pager {
        Pager { is_snapshot: false, ..Pager::new(first) }
    }

    /// Returns the next page, or `None` after the last one. The first page may be empty.
    pub async fn next(&mut self, primitives: &impl Primitives) -> Result<Option<Vec<KeyValue>>, Failure> {
        let Some(request) = self.next.take() else { return Ok(None) };
        let response = primitives.range(request.clone()).await?;
        if self.revision == 0 {
            self.revision = response.header.map_or(0, |header| header.revision);
        }

        self.next = response.kvs.last().filter(|_| response.more).map(|last| RangeRequest {
            key: key_after(&last.key).into(),
            revision: if self.is_snapshot { self.revision } else { 0 },
            serializable: true,
            ..request
        });
        Ok(Some(response.kvs))
    }

    /// Doubles the size of the following pages, up to `limit`.
    pub fn grow(&mut self, limit: i64) {
        if let Some(request) = &mut self.next {
            request.limit = limit.min(2 * request.limit);
        }
    }

    /// Returns the revision of the first page.
    pub fn revision(&self) -> i64 {
        self.revision
    }
}
