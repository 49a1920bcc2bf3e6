//! Parses a moment in the past, as people name it in the morning.

use std::io::ErrorKind;

use tenure_recipes::job::Zone;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::duration;

const DAY_S: i64 = 86_400;
/// Smaller numbers are not Unix times, but ages without their unit.
const UNIX_S_MIN: i64 = 1_000_000_000;

/// Returns Unix milliseconds for an age, Unix seconds, or a date and time. A time without an offset
/// is local, and without a date it means its latest occurrence.
pub fn parse(text: &str) -> Result<i64, String> {
    // 0 would mean "no bound" to the server.
    parse_at(text, duration::now_unix_ms(), local_zone).map(|unix_ms| unix_ms.max(1))
}

fn parse_at(text: &str, now_ms: i64, zone: impl Fn() -> Result<Zone, String>) -> Result<i64, String> {
    if let Ok(unix_s @ UNIX_S_MIN..) = text.trim_start_matches('@').parse::<i64>() {
        return Ok(unix_s.saturating_mul(1_000));
    }
    if let Ok(age) = duration::parse(text.trim_end_matches(" ago")) {
        return Ok(now_ms.saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX)));
    }

    let text = text.replacen(' ', "T", 1);
    if let Ok(at) = OffsetDateTime::parse(&text, &Rfc3339) {
        return Ok(at.unix_timestamp() * 1_000 + i64::from(at.millisecond()));
    }

    let local = text.trim_end_matches('Z');
    let zone = || if local == text { zone() } else { Zone::named("").map_err(|error| error.to_string()) };
    let complete = |prefix: &str| {
        let parse =
            |suffix: &&str| OffsetDateTime::parse(&format!("{prefix}{local}{suffix}Z"), &Rfc3339).ok();
        ["", ":00", "T00:00:00"].iter().find_map(parse).map(OffsetDateTime::unix_timestamp)
    };
    if let Some(local_s) = complete("") {
        return Ok(zone()?.to_unix_s(local_s) * 1_000);
    }

    let expected = "expected an age such as 90m or 2d, or a time such as 03:00, \"2026-03-01 03:00\" or 2026-03-01T03:00:00Z";
    let time_s = complete("1970-01-01T").or_else(|| complete("1970-01-01T0")).ok_or(expected)?;
    let zone = zone()?;
    let today = now_ms / 1_000 / DAY_S;
    let mut occurrences = (today - 2..=today + 1).map(|day| zone.to_unix_s(day * DAY_S + time_s) * 1_000);
    occurrences.rfind(|unix_ms| *unix_ms <= now_ms).ok_or_else(|| expected.to_owned())
}

fn local_zone() -> Result<Zone, String> {
    let unknown =
        "cannot name the local time zone; set TZ to a name such as Europe/London, or append Z for UTC";
    let name = match (std::env::var("TZ"), std::fs::read_link("/etc/localtime")) {
        (Ok(name), _) => name,
        (_, Ok(path)) => path.to_string_lossy().into_owned(),
        (_, Err(error)) if error.kind() == ErrorKind::NotFound => String::new(),
        _ => return Err(unknown.to_owned()),
    };

    let name = name.rsplit("zoneinfo/").next().unwrap_or_default().trim_start_matches(':');
    Zone::named(name).map_err(|_| unknown.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_ages_or_local_times() {
        // 2026-07-01 at 09:00 in Berlin.
        let berlin = || Zone::named("Europe/Berlin").map_err(|error| error.to_string());
        let parse = |text| parse_at(text, 1_782_889_200_000, berlin).map(duration::format_utc);

        for (text, expected) in [
            ("90m", "2026-07-01T05:30:00Z"),
            ("2d ago", "2026-06-29T07:00:00Z"),
            ("3:00", "2026-07-01T01:00:00Z"),
            ("03:00Z", "2026-07-01T03:00:00Z"),
            ("23:15:07", "2026-06-30T21:15:07Z"),
            ("2026-01-05", "2026-01-04T23:00:00Z"),
            ("2026-06-05 03:00", "2026-06-05T01:00:00Z"),
            ("2026-06-05T03:00:00-04:00", "2026-06-05T07:00:00Z"),
            ("1782889199", "2026-07-01T06:59:59Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["", "25:00", "last night"] {
            assert!(parse(text).is_err_and(|error| error.starts_with("expected an age")), "{text}");
        }
    }
}
