//! Fuzzes the conditions and operations of `tenure txn`. Any bytes must survive quoting.

#![no_main]

#[path = "../../../clients/cli/src/commands/keys/txn/grammar.rs"]
mod grammar;
#[path = "../../../clients/cli/src/commands/keys/txn/quotes.rs"]
mod quotes;

/// A substitute for the command line's module.
mod output {
    pub fn escape_bytes(bytes: &[u8]) -> String {
        bytes.escape_ascii().to_string()
    }
}

/// A substitute for the command line's module.
mod arguments {
    pub fn parse_id(text: &str) -> Result<i64, String> {
        i64::from_str_radix(text, 16).map_err(|error| error.to_string())
    }
}

use grammar::{Keys, Operation, parse_compare, parse_operation};
use tenure_client::when::{self, Is};
use tenure_fuzz::{test_literals, within_memory, write_seeds};

libfuzzer_sys::fuzz_target!(
    init: write_seeds(test_literals(include_str!("../../../clients/cli/src/commands/keys/txn/grammar.rs"))),
    |input: &[u8]| check(input)
);

fn check(input: &[u8]) {
    within_memory(4096 + 100 * input.len(), || {
        let _ = parse_compare(input);
        let _ = parse_operation(input);
    });

    // Errors recommend these quoted forms.
    let (first, second) = input.split_at(input.len() / 2);
    let key = quotes::quote(first);
    let value = quotes::quote(second);
    for (text, expected) in [
        (format!("put {key} {value}"), Operation::Put { key: first.into(), value: second.into() }),
        (format!("get {key} {value}"), Operation::Get(Keys::Range(first.into(), second.into()))),
        (format!("del {key}"), Operation::Delete(Keys::One(first.into()))),
        (format!("del {key}..."), Operation::Delete(Keys::Prefix(first.into()))),
    ] {
        assert_eq!(parse_operation(text.as_bytes()), Ok(expected));
    }

    let expected = when::value(first, Is::Equal, second);
    assert_eq!(parse_compare(format!("value({key})={value}").as_bytes()), Ok(expected));
}
