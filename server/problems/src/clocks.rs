//! The rule for the members' wall clocks. The majority is taken to be right.

use super::{Code, Problem};

/// Greatest difference that is no problem, as in etcd.
pub const SKEW_MAX_MS: u64 = 1_000;

/// A member's clock, compared with that of the observer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    pub ahead_ms: i64,
    /// The clock was read at an unknown moment during this time.
    pub round_trip_ms: u64,
}

impl Reading {
    /// Returns the milliseconds by which this clock is ahead of `other`, if they are certainly too many.
    pub fn skew_ms(self, other: Reading) -> Option<i64> {
        let skew_ms = self.ahead_ms.saturating_sub(other.ahead_ms);
        let uncertainty_ms = (self.round_trip_ms + other.round_trip_ms).div_ceil(2);
        (skew_ms.unsigned_abs() > SKEW_MAX_MS + uncertainty_ms).then_some(skew_ms)
    }
}

/// Returns the median of the named clocks, if most of them agree with it.
pub fn majority(clocks: &[(String, Reading)]) -> Option<Reading> {
    let mut readings: Vec<Reading> = clocks.iter().map(|(_, reading)| *reading).collect();
    readings.sort_by_key(|reading| reading.ahead_ms);
    let median = *readings.get(readings.len() / 2)?;

    let agreeing = readings.iter().filter(|reading| reading.skew_ms(median).is_none());
    (agreeing.count() >= tenure_proto::majority(readings.len())).then_some(median)
}

/// Returns a problem for each wrong clock, or one without a name if no majority agrees.
pub fn examine(clocks: &[(String, Reading)]) -> Vec<Problem> {
    let Some(right) = majority(clocks) else { return Vec::from_iter(disagreement(clocks)) };

    let problems = clocks.iter().filter_map(|(name, reading)| {
        let predicate =
            format!("has a clock that is {} those of most members", offset(reading.skew_ms(right)?));
        Some(Problem::new(Code::ClockSkew, name, predicate))
    });
    problems.collect()
}

fn disagreement(clocks: &[(String, Reading)]) -> Option<Problem> {
    let (behind, earliest) = clocks.iter().min_by_key(|(_, reading)| reading.ahead_ms)?;
    let (ahead, latest) = clocks.iter().max_by_key(|(_, reading)| reading.ahead_ms)?;

    let offset = offset(latest.ahead_ms.saturating_sub(earliest.ahead_ms));
    let predicate =
        format!("has no majority of clocks that agree: that of {ahead} is {offset} that of {behind}");
    Some(Problem::new(Code::ClockSkew, "", predicate))
}

fn offset(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let seconds = ahead_ms.unsigned_abs() as f64 / 1e3;
    match seconds {
        ..120.0 => format!("{seconds:.1} s {direction}"),
        120.0..7_200.0 => format!("{:.0} minutes {direction}", seconds / 60.0),
        _ => format!("{:.0} hours {direction}", seconds / 3_600.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOURS: i64 = 3 * 3_600_000;

    fn messages(offsets_ms: &[i64], round_trip_ms: u64) -> Vec<String> {
        let clock = |(number, &ahead_ms)| (format!("m{number}"), Reading { ahead_ms, round_trip_ms });
        let clocks: Vec<_> = offsets_ms.iter().enumerate().map(clock).collect();
        examine(&clocks).iter().map(|problem| problem.to_message().message).collect()
    }

    #[test]
    fn every_member_names_the_wrong_clock() {
        let expected = ["member m2 has a clock that is 3 hours ahead of those of most members"];
        assert_eq!(messages(&[0, 30, HOURS], 10), expected);
        assert_eq!(messages(&[-HOURS, 30 - HOURS, 0], 10), expected);
        assert_eq!(messages(&[0, 0, 0, HOURS, -HOURS], 10).len(), 2);
    }

    #[test]
    fn no_member_is_blamed_without_a_majority() {
        for offsets_ms in [&[0, -2_000][..], &[0, HOURS, -HOURS], &[0, 0, HOURS, HOURS]] {
            let messages = messages(offsets_ms, 10);
            assert!(
                messages.len() == 1 && messages[0].starts_with("the cluster has no majority"),
                "{messages:?}"
            );
        }
    }

    #[test]
    fn small_differences_and_slow_responses_are_no_skew() {
        for (offsets_ms, round_trip_ms) in [(&[][..], 0), (&[0], 0), (&[0, 30, -900], 0), (&[0, 1_400], 500)]
        {
            assert!(messages(offsets_ms, round_trip_ms).is_empty(), "{offsets_ms:?}");
        }
    }
}
