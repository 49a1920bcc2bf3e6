//! Fuzzes the text of guards. Parsing and formatting must be inverse to each other.

#![no_main]

use tenure_fuzz::{test_literals, within_memory, write_seeds};
use tenure_proto::etcdserverpb::compare::TargetUnion;
use tenure_recipes::{Token, guard};

libfuzzer_sys::fuzz_target!(
    init: {
        let longest = ["a%20=1"; guard::GUARDS_MAX].join(",");
        write_seeds([test_literals(include_str!("../../../recipes/src/guard.rs")), vec![&longest]].concat());
    },
    |input: &[u8]| check(input)
);

fn check(input: &[u8]) {
    let text = guard::text(input, Token(i64::MAX));
    if !input.is_empty() && text.len() <= guard::TEXT_BYTES_MAX {
        assert_eq!(guard::parse(&text), Ok(vec![guard::compare(input, Token(i64::MAX))]));
    }

    let text = String::from_utf8_lossy(input);
    let compares = match within_memory(4096 + 100 * text.len(), || guard::parse(&text)) {
        Ok(compares) => compares,
        // The message is sent in a gRPC status.
        Err(error) => return assert!(error.to_string().bytes().all(|byte| (b' '..=b'~').contains(&byte))),
    };

    assert!((1..=guard::GUARDS_MAX).contains(&compares.len()));
    for compare in compares {
        let Some(TargetUnion::CreateRevision(token @ 1..)) = compare.target_union else {
            panic!("this guard holds for a missing key: {compare:?}");
        };
        assert_eq!(guard::parse(&guard::text(&compare.key, Token(token))), Ok(vec![compare]));
    }
}
