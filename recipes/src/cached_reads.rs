//! Reads a range through the [cache](crate::range_cache), and loads its keys only if that has no valid
//! revision.

use std::sync::Arc;

use tenure_proto::etcdserverpb::RangeRequest;

use crate::primitives::{Failure, Primitives};
use crate::range_cache::{CachedRange, Series, State};
use crate::reads::Freshness;

/// The revision that selects the latest state in a range request.
pub const LATEST: i64 = 0;

pub struct CachedRead<'a, P> {
    pub primitives: &'a P,
    pub range: &'a (Vec<u8>, Vec<u8>),
    /// A revision, or [`LATEST`].
    pub revision: i64,
    pub freshness: Freshness,
}

impl<P: Primitives> CachedRead<'_, P> {
    /// Returns the cached range. `load` reads the range with the given freshness, and returns its state
    /// and revision. It fails as a range request for the revision would.
    ///
    /// The caller is [charged](Primitives::charge) for all entries, whether they were loaded or not.
    pub async fn run<S, F>(&self, load: impl FnOnce(Freshness) -> F) -> Result<Arc<CachedRange<S>>, Failure>
    where
        S: State,
        F: Future<Output = Result<(S, i64), Failure>>,
    {
        let series = self.series::<S>();
        let mut freshness = self.freshness;
        if series.newest().is_some() {
            if let Some(cached) = self.find(&series, self.confirm().await?) {
                self.primitives.charge(cached.state.entries().size()).await;
                return Ok(cached);
            }
            freshness = Freshness::Serializable;
        }

        Ok(self.add_loaded(&series, load(freshness).await?).await)
    }

    /// Like [`CachedRead::run`], but concurrent callers load one after another, so that most find
    /// the cached range of the first. Others wait until this future is complete or dropped.
    ///
    /// A cached range that is found is not charged for, so the caller must work on it in bounded steps.
    pub async fn run_serially<S, F>(
        &self,
        load: impl FnOnce(Freshness) -> F,
    ) -> Result<Arc<CachedRange<S>>, Failure>
    where
        S: State,
        F: Future<Output = Result<(S, i64), Failure>>,
    {
        if self.primitives.range_cache().is_none() {
            return self.run(load).await;
        }

        // Only the confirmation can wait for the leader, so it precedes the lock.
        let series = self.series::<S>();
        let confirmed = self.confirm().await?;
        if let Some(cached) = self.find(&series, confirmed) {
            return Ok(cached);
        }

        let _loading = series.loading.lock().await;
        if let Some(cached) = self.find(&series, confirmed) {
            return Ok(cached);
        }
        Ok(self.add_loaded(&series, load(Freshness::Serializable).await?).await)
    }

    /// Adds a loaded state to `series`, without a copy of what the other cached ranges hold already.
    async fn add_loaded<S: State>(
        &self,
        series: &Arc<Series<S>>,
        (mut state, revision): (S, i64),
    ) -> Arc<CachedRange<S>> {
        if let Some(newest) = series.newest() {
            self.primitives.charge(newest.state.entries().size()).await;
            state.share_with(&newest.state);
        }
        series.add(revision, state)
    }

    fn series<S: State>(&self) -> Arc<Series<S>> {
        self.primitives.range_cache().map_or_else(Series::new, |cache| cache.series(self.range))
    }

    /// Returns the revision that the read needs, once this member has applied it.
    async fn confirm(&self) -> Result<i64, Failure> {
        let request = RangeRequest {
            key: self.range.0.clone().into(),
            revision: self.revision,
            count_only: true,
            serializable: self.freshness == Freshness::Serializable,
            ..RangeRequest::default()
        };
        let current = self.primitives.range(request).await?.header.map_or(0, |header| header.revision);
        Ok(if self.revision == LATEST { current } else { self.revision })
    }

    /// Returns a cached range of `revision` that needs no load. A later one also serves as the latest state.
    fn find<S: State>(&self, series: &Arc<Series<S>>, revision: i64) -> Option<Arc<CachedRange<S>>> {
        let newest = series.newest()?;
        if self.revision == LATEST && newest.revision >= revision {
            return Some(newest);
        }

        series.at(revision).or_else(|| {
            let is_valid = self.primitives.range_cache()?.is_unchanged(self.range, newest.revision, revision);
            is_valid.then(|| series.add(revision, newest.state.clone()))
        })
    }
}
