//! Durations on the command line.

use std::time::Duration;

const DURATION_MAX: Duration = Duration::from_hours(24);

/// Parses a duration such as `500ms`, `5s` or `1h30m`. The maximum is 24 hours.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = tenure_units::parse_duration(text)?;
    if duration > DURATION_MAX {
        return Err(format!("duration must be at most 24h, got {text}"));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_requires_a_unit_and_is_at_most_24_hours() {
        for (text, ms) in
            [("500ms", 500), ("5s", 5000), ("1.5s", 1500), ("2m", 120_000), ("24h", 86_400_000), ("0s", 0)]
        {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "5", "s", "5 s", "25h", "-1s", "1.2.3s", "NaNs", "5d"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
