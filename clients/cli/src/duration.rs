//! Parses and formats durations for people.

use std::time::Duration;

use jiff::Timestamp;

/// Parses a duration such as `1500ms`, `15s`, `1h30m` or `1w2d`. A number without a unit is in seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    let has_no_unit = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let mut rest = text;

    // Go's notation ends at hours, so leading weeks and days are converted.
    let mut hours = String::new();
    for (unit, unit_hours) in [('w', 7 * 24), ('d', 24)] {
        if let Some((count, tail)) = rest.split_once(unit) {
            let count: u32 = count.parse().map_err(|_| syntax_error())?;
            hours += &format!("{}h", u64::from(count) * unit_hours);
            rest = tail;
        }
    }

    let unit = if has_no_unit { "s" } else { "" };
    tenure_units::parse_duration(&format!("{hours}{rest}{unit}")).map_err(|_| syntax_error())
}

/// Parses a TTL. It is rounded up to whole seconds and must be at least 1 s.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    match tenure_client::whole_seconds(parse(text)?) {
        0 => Err("TTL must be at least 1s".into()),
        seconds => u64::try_from(seconds).map(Duration::from_secs).map_err(|_| syntax_error()),
    }
}

/// Parses a number of seconds, or a duration with a unit, which is rounded up to whole seconds.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(seconds) => Ok(seconds),
        Err(_) => u64::try_from(tenure_client::whole_seconds(parse(text)?)).map_err(|_| syntax_error()),
    }
}

fn syntax_error() -> String {
    "expected a number with the unit ms, s, m, h, d or w, such as 15s or 10m".into()
}

/// Formats a duration in its two largest units, such as `4m12s`.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{}m", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats the time since `unix_ms`, for display only: the clocks of this machine and of the server
/// may differ. 0 means that the time is unknown.
pub fn format_age(unix_ms: i64) -> String {
    if unix_ms == 0 {
        return "?".into();
    }
    format_duration(Duration::from_millis(u64::try_from(now_unix_ms() - unix_ms).unwrap_or_default()))
}

/// Formats a time as in RFC 3339, such as `2026-03-01T09:05:00Z`. 0 means that it is unknown.
pub fn format_utc(unix_ms: i64) -> String {
    match Timestamp::from_second(unix_ms / 1_000) {
        Ok(at) if unix_ms != 0 => at.to_string(),
        _ => "?".into(),
    }
}

/// Returns the time of the wall clock in Unix milliseconds.
pub fn now_unix_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Formats a number of seconds as a duration. A negative number means unknown and gives `-`.
pub fn format_seconds(seconds: i64) -> String {
    u64::try_from(seconds)
        .map_or_else(|_| "-".into(), |seconds| format_duration(Duration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_format() {
        for (text, ms) in [("15s", 15_000), ("10m", 600_000), ("2h", 7_200_000), ("250ms", 250), ("7", 7_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)));
        }
        assert_eq!(parse("1h30m"), parse("5400"));
        assert_eq!(["1d", "1w2d3h"].map(parse), ["24h", "219h"].map(parse));
        for text in [
            "",
            "s",
            "d",
            "-1s",
            "1d5",
            "1h1d",
            "4000000000w",
            "99999999999999999999s",
            "99999999999999999999",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }

        assert_eq!(parse_ttl("1500ms"), Ok(Duration::from_secs(2)));
        assert!(parse_ttl("0").is_err() && parse_ttl("0ms").is_err());

        assert_eq!(format_age(0), "?");
        for (seconds, text) in [(9, "9s"), (252, "4m12s"), (3_720, "1h2m"), (90_000, "1d1h")] {
            assert_eq!(format_duration(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn seconds_are_accepted_with_and_without_a_unit() {
        assert_eq!(["0", "5", "5s", "1500ms", "2m"].map(parse_seconds), [0, 5, 5, 2, 120].map(Ok));
        assert!(parse_seconds("soon").is_err());
    }
}
