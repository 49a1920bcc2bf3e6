//! Predicts when a quota or a disk will be full.
//!
//! A window of time is divided into quarters, each represented by its greatest free space, so that
//! the cycles of compactions and backups cancel out. The slowest decline between two quarters is the
//! trend, so a single import has none, and a cleanup ends it at once.
//!
//! The samples are kept in memory, so a forecast starts anew when the member restarts.

use std::collections::VecDeque;

const HOUR_MS: u64 = 3_600_000;
/// The length of each window and how far ahead it predicts, in hours.
const WINDOWS: [(u64, u64); 4] = [(2, 24), (8, 72), (24, 168), (HISTORY_HOURS, 168)];
const HISTORY_HOURS: u64 = 96;
const SAMPLE_INTERVAL_MS: u64 = 300_000;

/// The recent history of one amount of free space.
#[derive(Default)]
pub struct Forecast {
    /// Unix milliseconds and free bytes, oldest first.
    samples: VecDeque<(u64, u64)>,
}

impl Forecast {
    /// Records the free space, and returns the hours until it runs out if that is foreseeable. Must
    /// be called every few minutes.
    pub fn update(&mut self, now_unix_ms: u64, free_bytes: u64) -> Option<u64> {
        // This also drops the samples that a step of the clock has put into the future.
        let history = now_unix_ms.saturating_sub(HISTORY_HOURS * HOUR_MS)..=now_unix_ms;
        self.samples.retain(|(unix_ms, _)| history.contains(unix_ms));
        match self.samples.back_mut() {
            Some((unix_ms, bytes)) if now_unix_ms - *unix_ms < SAMPLE_INTERVAL_MS => {
                *bytes = free_bytes.max(*bytes);
            }
            _ => self.samples.push_back((now_unix_ms, free_bytes)),
        }

        let predict = |(window, horizon): (u64, u64)| {
            let decline = self.decline_per_quarter(now_unix_ms, window * HOUR_MS / 4)?;
            let hours = free_bytes.saturating_mul(window).checked_div(decline)?.div_ceil(4);
            (hours <= horizon).then_some(hours)
        };
        WINDOWS.into_iter().filter_map(predict).min()
    }

    /// Returns `None` if a quarter has no sample.
    fn decline_per_quarter(&self, now_unix_ms: u64, quarter_ms: u64) -> Option<u64> {
        let mut newest_first = [None; 4];
        for &(unix_ms, bytes) in &self.samples {
            if let Some(peak) = newest_first.get_mut(((now_unix_ms - unix_ms) / quarter_ms) as usize) {
                *peak = Some(bytes).max(*peak);
            }
        }
        newest_first.windows(2).map(|pair| Some(pair[1]?.saturating_sub(pair[0]?))).min().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first prediction within ten days, with its hour. `free` takes minutes.
    fn first_warning(free: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let mut forecast = Forecast::default();
        (0..14_400).step_by(5).find_map(|at| Some((at / 60, forecast.update(at * 60_000, free(at))?)))
    }

    #[test]
    fn steady_growth_is_announced_a_week_ahead() {
        assert_eq!(first_warning(|minute| 14_400 - minute), Some((71, 168)));
    }

    #[test]
    fn daily_steps_are_announced_days_ahead() {
        assert_eq!(first_warning(|minute| 1_000 - minute / 1_440 * 100), Some((95, 168)));
    }

    #[test]
    fn imports_and_hourly_compactions_are_not_growth() {
        assert_eq!(first_warning(|minute| if minute < 3_000 { 1_000 } else { 100 }), None);
        assert_eq!(first_warning(|minute| 1_000 - minute % 60 * 10), None);
    }

    #[test]
    fn cleanup_or_a_clock_that_steps_back_ends_the_prediction() {
        for (hour, free) in [(24, 100), (0, 76)] {
            let mut forecast = Forecast::default();
            let predictions: Vec<_> = (0..24).map(|at| forecast.update(at * HOUR_MS, 100 - at)).collect();
            assert_eq!((predictions[23], forecast.update(hour * HOUR_MS, free)), (Some(77), None));
        }
    }
}
