//! Fuzzes durations, sizes, integers, configuration files and Go's syntax of flags.

#![no_main]

#[allow(dead_code)]
#[path = "../../src/config/go_syntax.rs"]
mod go_syntax;

use go_syntax::Kind;
use tenure_fuzz::{test_literals, within_memory, write_seeds};
use tenure_units::{encoding, yaml};

libfuzzer_sys::fuzz_target!(
    init: {
        let sources = [include_str!("../../../proto/shared/units/src/lib.rs"), include_str!("../../src/config/go_syntax.rs")];
        write_seeds(sources.into_iter().flat_map(test_literals).chain(["a: [1, {b: 'c'}]\nd:\n  - &e f\n"]));
    },
    |input: &[u8]| within_memory((64 << 10) + 1000 * input.len(), || check(input))
);

fn check(input: &[u8]) {
    let Ok(text) = encoding::decode_text(input.to_vec()) else { return };
    check_quantities(&text);
    check_flags(&text);
    let _ = yaml::parse_document(&text);
}

fn check_quantities(text: &str) {
    let _ = tenure_units::parse_boolean(text);
    let _ = tenure_units::parse_milliseconds(text);
    if let Ok(duration) = tenure_units::parse_duration(text) {
        assert_eq!(tenure_units::parse_duration(&format!("{duration:?}")), Ok(duration));
    }

    if let Ok(bytes) = tenure_units::parse_bytes(text) {
        assert_eq!(tenure_units::parse_bytes(&bytes.to_string()), Ok(bytes));
        assert_eq!(tenure_units::parse_signed_bytes(text).ok(), i64::try_from(bytes).ok());
    }
    let _ = tenure_units::parse_signed_bytes(text);

    if let Some(digits) = tenure_units::normalize_integer(text) {
        assert_eq!(tenure_units::normalize_integer(&digits).as_ref(), Some(&digits));
        if let Ok(number) = text.parse::<f64>() {
            assert_eq!(digits.parse(), Ok(number));
        }
    }
}

fn check_flags(text: &str) {
    let kind_of = |name: &str| match name {
        "name" | "quota" => Some(Kind::Value),
        "pre-vote" => Some(Kind::Boolean),
        _ => None,
    };
    let arguments: Vec<String> = text.split(' ').map(str::to_owned).collect();
    let Ok(pairs) = go_syntax::split(&arguments, kind_of) else { return };

    let canonical: Vec<String> = pairs.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    assert_eq!(go_syntax::split(&canonical, kind_of), Ok(pairs));
}
