//! Parses a moment in the past, as people name it in the morning.

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use crate::duration;

/// Smaller numbers are not Unix times, but dates such as 20270108.
const UNIX_S_MIN: i64 = 1_000_000_000;
/// Time by which a moment may be ahead of this machine's clock, which may be behind the members'.
const AHEAD_MS_MAX: i64 = 86_400_000;

/// Returns Unix milliseconds for an age, Unix seconds, or a date and time. A time without an offset
/// is local, and without a date it means its latest occurrence.
pub fn parse(text: &str) -> Result<i64, String> {
    let unix_ms = parse_end(text)?;
    if unix_ms > duration::now_unix_ms().saturating_add(AHEAD_MS_MAX) {
        return Err("this time is in the future; a Unix time must be in seconds".to_owned());
    }
    Ok(unix_ms)
}

/// Does [`parse`] for the end of a period, which may be in the future.
pub fn parse_end(text: &str) -> Result<i64, String> {
    // 0 would mean "no bound" to the server.
    parse_at(text, duration::now_unix_ms(), local_zone).map(|unix_ms| unix_ms.max(1))
}

fn parse_at(text: &str, now_ms: i64, zone: impl Fn() -> Result<TimeZone, String>) -> Result<i64, String> {
    if let Ok(unix_s @ UNIX_S_MIN..) = text.trim_start_matches('@').parse::<i64>() {
        let at = Timestamp::from_second(unix_s).map_err(|_| "a Unix time must be in seconds")?;
        return Ok(at.as_millisecond());
    }
    let age = text.trim_end_matches(" ago");
    if age.ends_with(char::is_alphabetic)
        && let Ok(age) = duration::parse(age)
    {
        return Ok(now_ms.saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX)));
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return Ok(at.as_millisecond());
    }

    let local = text.trim_end_matches('Z');
    let zone = if local == text { zone()? } else { TimeZone::UTC };
    let at = local.parse::<DateTime>().and_then(|at| zone.to_timestamp(at));
    at.or_else(|_| latest_occurrence(local, now_ms, zone)).map(Timestamp::as_millisecond).map_err(|_| {
        "expected an age such as 90m or 2d, or a time such as 03:00, \"2026-03-01 03:00\" or 2026-03-01T03:00:00Z"
            .to_owned()
    })
}

/// Returns when the clocks of `zone` last showed a time of day such as `3:00`.
fn latest_occurrence(text: &str, now_ms: i64, zone: TimeZone) -> Result<Timestamp, jiff::Error> {
    let time = Time::strptime("%H:%M", text).or_else(|_| Time::strptime("%H:%M:%S%.f", text))?;
    let now = Timestamp::from_millisecond(now_ms)?;
    let today = zone.to_datetime(now).date().to_datetime(time);

    let at = zone.to_timestamp(today)?;
    if at <= now { Ok(at) } else { zone.to_timestamp(today.checked_sub(1.day())?) }
}

/// Returns the system's time zone. As in the C library, a system that sets none uses UTC.
fn local_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match std::env::var_os("TZ") {
        None => Ok(TimeZone::UTC),
        Some(name) => Err(format!(
            "unknown time zone {name:?}; set TZ to a name such as Europe/London, or append Z for UTC"
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_ages_or_local_times() {
        // 2026-07-01 at 09:00 in Berlin.
        let berlin = || TimeZone::get("Europe/Berlin").map_err(|error| error.to_string());
        let parse = |text| parse_at(text, 1_782_889_200_000, berlin).map(duration::format_utc);

        for (text, expected) in [
            ("90m", "2026-07-01T05:30:00Z"),
            ("2d ago", "2026-06-29T07:00:00Z"),
            ("3:00", "2026-07-01T01:00:00Z"),
            ("03:00Z", "2026-07-01T03:00:00Z"),
            ("23:15:07", "2026-06-30T21:15:07Z"),
            ("2026-01-05", "2026-01-04T23:00:00Z"),
            ("20260105", "2026-01-04T23:00:00Z"),
            ("2026-06-05 03:00", "2026-06-05T01:00:00Z"),
            ("2026-06-05T03:00:00-04:00", "2026-06-05T07:00:00Z"),
            ("1782889199", "2026-07-01T06:59:59Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["", "90", "25:00", "03:00+02:00", "last night"] {
            assert!(parse(text).is_err_and(|error| error.starts_with("expected an age")), "{text}");
        }
        assert_eq!(parse("1782889199000"), Err("a Unix time must be in seconds".to_owned()));
        assert!(super::parse("2999-01-01").is_err_and(|error| error.contains("future")));
        assert!(parse_end("2999-01-01").is_ok());
    }
}
