//! Fuzzes the verification of JSON Web Tokens. The input is tried as a token, and as a header and
//! claims on two lines, which are then signed correctly.

#![no_main]

#[path = "../../src/credentials/jwt.rs"]
mod jwt;

/// A substitute for the server's module.
mod config {
    pub struct JwtSettings {
        pub method: String,
        pub private_key: Option<std::path::PathBuf>,
        pub public_key: Option<std::path::PathBuf>,
        pub lifetime: std::time::Duration,
    }
}

/// A substitute for the server's module.
mod tokens {
    #[derive(Debug, PartialEq)]
    pub struct Token {
        pub author: tenure_proto::internal::Author,
        pub index: u64,
    }

    #[derive(Debug)]
    pub struct SignError;
}

use std::sync::LazyLock;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jwt::Jwt;
use serde_json::Value;
use tenure_fuzz::{scratch_dir, within_memory, write_seeds};

const SECRET: &[u8] = b"secret";
const NOW_S: u64 = 1000;
const SEED: &str = r#"{"alg":"HS256","typ":"JWT"}
{"username":"ann","revision":7,"exp":1060,"nbf":9.5e2}"#;

static JWT: LazyLock<Jwt> = LazyLock::new(|| {
    let path = scratch_dir().join("secret");
    std::fs::write(&path, SECRET).unwrap();
    let lifetime = Duration::from_mins(1);
    let method = "HS256".to_owned();
    Jwt::new(&config::JwtSettings { method, private_key: Some(path), public_key: None, lifetime }).unwrap()
});

libfuzzer_sys::fuzz_target!(
    init: {
        let (header, claims) = SEED.split_once('\n').unwrap();
        write_seeds([SEED, &sign(header.as_bytes(), claims.as_bytes(), b"another secret")]);
    },
    |input: &[u8]| check(input, &JWT)
);

fn sign(header: &[u8], claims: &[u8], secret: &[u8]) -> String {
    let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn check(input: &[u8], jwt: &Jwt) {
    // Anybody can send a token, so refusing one must be cheap.
    assert_eq!(within_memory(1024 + 10 * input.len(), || jwt.verify(input, NOW_S)), None);

    let Some(newline) = input.iter().position(|byte| *byte == b'\n') else { return };
    let (header, claims) = input.split_at(newline);
    let forged = sign(header, claims, b"another secret");
    assert_eq!(within_memory(1024 + 10 * forged.len(), || jwt.verify(forged.as_bytes(), NOW_S)), None);

    let Some((token, expires_s)) = jwt.verify(sign(header, claims, SECRET).as_bytes(), NOW_S) else { return };
    assert!(expires_s > NOW_S);
    assert_eq!(serde_json::from_slice::<Value>(header).unwrap()["alg"], "HS256");
    let issued = jwt.issue(&token, NOW_S).unwrap();
    assert_eq!(jwt.verify(issued.as_bytes(), NOW_S), Some((token, NOW_S + 60)));
}
