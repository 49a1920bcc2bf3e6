//! Parses quantities: durations as in Go (`1h30m`), sizes in bytes (`512MB`, `2GiB`), and booleans
//! as in Go's flag package. All binaries read them with this crate. An error text is written to
//! follow the refused value. The modules read the files that contain such values.
//!
//! Durations are not parsed by jiff, which rejects values that etcd's flags take: `.5s`, `1.5h30m`
//! and `30m1h`. It also reads `1,000ms` as one millisecond.

pub mod encoding;
pub mod yaml;

use std::time::Duration;

use bytesize::ByteSize;

const DURATION_UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Maximum number of digits in a whole number, so that a large exponent cannot exhaust memory.
const DIGITS_MAX: usize = 40;

/// Parses a duration in Go's notation: one or more numbers with a unit each, such as `300ms`,
/// `1.5h` or `1h30m`. A bare `0` is allowed.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let unsigned = text.trim_prefix('+');
    if unsigned == "0" {
        return Ok(Duration::ZERO);
    }
    if unsigned.starts_with('-') {
        return Err("the duration must not be negative".to_owned());
    }
    if !unsigned.is_empty() && unsigned.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("missing unit; use, for example, {unsigned}s or {unsigned}ms"));
    }

    match parse_nanoseconds(unsigned) {
        Some(total) => Ok(Duration::from_nanos(total)),
        None => Err("expected a duration such as 300ms, 5s or 1h30m".to_owned()),
    }
}

/// Parses a duration for a flag that etcd defines in milliseconds. Accepts a bare number of
/// milliseconds, or a duration with units.
pub fn parse_milliseconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(ms) => Ok(Duration::from_millis(u64::from(ms))),
        Err(_) => {
            parse_duration(text).map_err(|_| "expected a number of milliseconds such as 100".to_owned())
        }
    }
}

/// Parses a number of bytes, with or without a unit. `K`, `M`, `G`, `T` are powers of 1000; with an
/// `i`, they are powers of 1024.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    // The library would drop the fraction.
    if text.trim().parse::<f64>().is_ok_and(|number| number.fract() > 0.0) {
        return Err(format!("a number of bytes must be whole; add a unit, as in {}GiB", text.trim()));
    }

    // The library saturates a size that overflows.
    let bytes = text.parse().ok().map(|ByteSize(bytes)| bytes).filter(|bytes| *bytes < u64::MAX);
    bytes.ok_or_else(|| "expected a number of bytes or a size such as 512MB or 2GiB".to_owned())
}

/// Parses a number of bytes that may be negative, with or without a unit.
pub fn parse_signed_bytes(text: &str) -> Result<i64, String> {
    let (sign, unsigned) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text),
    };
    let magnitude = i64::try_from(parse_bytes(unsigned)?).map_err(|_| "the size is too large".to_owned())?;
    Ok(sign * magnitude)
}

/// Normalizes an integer in any notation that YAML, Go or Helm produce (`8.589934592e+09`, `256.0`,
/// `8_589_934_592`, `0x200000000`) to decimal digits. Returns `None` for anything else, such as a
/// number with a unit.
pub fn normalize_integer(text: &str) -> Option<String> {
    let (sign, unsigned) = match text.strip_prefix('-') {
        Some(rest) => ("-", rest),
        None => ("", text.trim_prefix('+')),
    };
    let is_well_formed = unsigned.starts_with(|c: char| c.is_ascii_digit()) && !unsigned.ends_with('_');
    if !is_well_formed {
        return None;
    }

    let digits = unsigned.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2)] {
        if let Some(rest) = digits.to_ascii_lowercase().strip_prefix(prefix) {
            let number = u64::from_str_radix(rest, radix).ok()?;
            return Some(format!("{sign}{number}"));
        }
    }

    let number = expand_decimal(&digits)?;
    Some(format!("{sign}{number}"))
}

/// Rewrites an unsigned decimal number with an optional fraction and exponent, such as `2.5e3`, as
/// plain digits. Returns `None` if it is malformed, not whole, or longer than [`DIGITS_MAX`].
fn expand_decimal(text: &str) -> Option<String> {
    let (mantissa, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    // Move the decimal point by the exponent, and append zeros if it passes the last digit.
    let shifted_point = i32::try_from(whole.len()).ok()?.checked_add(exponent)?;
    let point = usize::try_from(shifted_point).ok().filter(|point| *point <= DIGITS_MAX)?;
    let padded = format!("{digits:0<point$}");
    let (before_point, after_point) = padded.split_at(point);
    if after_point.bytes().any(|byte| byte != b'0') {
        return None;
    }

    match before_point.trim_start_matches('0') {
        "" => Some("0".to_owned()),
        number => Some(number.to_owned()),
    }
}

/// Parses a boolean in the spellings that Go's flag package accepts.
pub fn parse_boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses a duration such as `1h30m` into nanoseconds. Returns `None` on invalid input or overflow.
fn parse_nanoseconds(text: &str) -> Option<u64> {
    let mut rest = text;
    let mut total = 0_u64;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let unit_len = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);

        let (_, nanoseconds) = DURATION_UNITS.iter().find(|(name, _)| *name == unit)?;
        total = total.checked_add(parse_scaled(number, *nanoseconds)?)?;
        rest = after;
    }

    (!text.is_empty()).then_some(total)
}

/// Multiplies a decimal number by a unit and rounds down. Returns `None` if the text is not a
/// number or the result does not fit.
fn parse_scaled(number: &str, unit: u64) -> Option<u64> {
    let (whole_digits, fraction_digits) = number.split_once('.').unwrap_or((number, ""));
    let has_no_digits = whole_digits.is_empty() && fraction_digits.is_empty();
    if has_no_digits || !fraction_digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let whole: u64 = if whole_digits.is_empty() { 0 } else { whole_digits.parse().ok()? };
    // Nine decimal places keep the calculation from overflowing; further ones are ignored.
    let decimals = &fraction_digits[..fraction_digits.len().min(9)];
    let numerator: u128 = if decimals.is_empty() { 0 } else { decimals.parse().ok()? };
    let denominator = 10_u128.pow(decimals.len() as u32);

    let scaled_fraction = u64::try_from(numerator * u128::from(unit) / denominator).ok()?;
    whole.checked_mul(unit)?.checked_add(scaled_fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_as_in_go() {
        let cases = [
            ("0", 0),
            ("0s", 0),
            ("300ms", 300_000_000),
            ("5s", 5_000_000_000),
            ("+5s", 5_000_000_000),
            ("10m", 600_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("1.5h", 5_400_000_000_000),
            (".5s", 500_000_000),
            ("5.s", 5_000_000_000),
            ("1us", 1_000),
            ("1\u{b5}s2ns", 1_002),
            ("2h0m0s", 7_200_000_000_000),
        ];
        for (text, nanoseconds) in cases {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanoseconds)), "{text}");
        }

        for text in ["", "s", "5", "5x", "5s5", "1.2.3s", ".s", "-5s", "1 s", "9999999999h", "5S", "\u{661}s"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_duration("5"), Err("missing unit; use, for example, 5s or 5ms".to_owned()));
    }

    #[test]
    fn bare_number_parses_as_milliseconds() {
        assert_eq!(parse_milliseconds("100"), Ok(Duration::from_millis(100)));
        assert_eq!(parse_milliseconds("1s"), Ok(Duration::from_secs(1)));
        for text in ["", "-5", "1x", "99999999999"] {
            assert!(parse_milliseconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_accept_decimal_and_binary_units() {
        let cases = [
            ("0", 0),
            ("1572864", 1_572_864),
            ("2GiB", 2 << 30),
            ("2Gi", 2 << 30),
            ("512MB", 512_000_000),
            ("512m", 512_000_000),
            ("1.5KiB", 1536),
            ("64 MiB", 64 << 20),
            ("100B", 100),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_bytes(text), Ok(expected), "{text}");
        }

        for text in ["", "GiB", "1XB", "2.5", "1.2.3", "-1", "99999999TiB", "0x10", "1bb"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }

        assert_eq!(parse_signed_bytes("-1"), Ok(-1));
        assert_eq!(parse_signed_bytes("8GiB"), Ok(8 << 30));
        assert!(parse_signed_bytes("99999999999999999999").is_err());
        assert!(parse_signed_bytes("--1").is_err());
    }

    #[test]
    fn whole_number_accepts_yaml_and_go_notations() {
        // An empty result stands for rejected input.
        let cases = [
            ("8.589934592e+09", "8589934592"),
            ("1.572864e+06", "1572864"),
            ("1e+04", "10000"),
            ("1E4", "10000"),
            ("15e-1", ""),
            ("150e-1", "15"),
            ("256.0", "256"),
            ("256.5", ""),
            ("8_589_934_592", "8589934592"),
            ("0x200000000", "8589934592"),
            ("0o17", "15"),
            ("-1", "-1"),
            ("-1e+00", "-1"),
            ("0", "0"),
            ("0.0", "0"),
            ("007", "7"),
            ("1e99", ""),
            ("1_", ""),
            ("_1", ""),
            ("e3", ""),
            (".", ""),
            ("", ""),
            ("5s", ""),
            ("2GiB", ""),
            ("1e", ""),
            ("0x", ""),
        ];

        for (text, expected) in cases {
            assert_eq!(normalize_integer(text).unwrap_or_default(), expected, "{text}");
        }
    }

    #[test]
    fn booleans_parse_as_in_go() {
        for text in ["1", "t", "T", "true", "TRUE", "True"] {
            assert_eq!(parse_boolean(text), Ok(true));
        }
        for text in ["0", "f", "F", "false", "FALSE", "False"] {
            assert_eq!(parse_boolean(text), Ok(false));
        }
        for text in ["", "yes", "on", "tRUE"] {
            assert!(parse_boolean(text).is_err());
        }
    }
}
