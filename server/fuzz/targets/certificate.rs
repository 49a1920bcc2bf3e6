//! Fuzzes the verification of certificates. An accepted chain must have been signed, and must not
//! break a rule that webpki checks too. The reason for a refusal must be safe to log.
//!
//! The input is `CRL|CA|LEAF|INTERMEDIATE|...`. Each part is DER with these abbreviations, so that
//! most mutations keep lengths and signatures valid:
//!
//! | text      | meaning                                           |
//! |-----------|---------------------------------------------------|
//! | `{T...}`  | a value with the tag byte `T`                     |
//! | `[N...]`  | a certificate or CRL that key number `N` signed   |
//! | `$N`      | the public key number `N`                         |

#![no_main]

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use tenure_fuzz::{within_memory, write_seeds};
use tenure_tls::{Certificate, Revocations, TrustStore, Usage, Verifier};

/// A day in 2030.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_900_000_000));
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
static KEYS: LazyLock<[Ed25519KeyPair; 4]> =
    LazyLock::new(|| [0, 1, 2, 3].map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()));

libfuzzer_sys::fuzz_target!(
    init: {
        let seeds = seeds();
        for (seed, is_valid) in &seeds {
            assert_eq!(check(seed), *is_valid, "{}", seed.escape_ascii());
        }
        write_seeds(seeds.iter().map(|(seed, _)| seed));
    },
    |input: &[u8]| {
        within_memory((1 << 20) + 1_000 * input.len(), || check(input));
    }
);

/// Returns whether the chain is accepted.
fn check(input: &[u8]) -> bool {
    let mut signed = Vec::new();
    let parts = input.split(|byte| *byte == b'|').map(|part| expand(&mut part.iter(), &mut signed).into());
    let parts: Vec<CertificateDer<'static>> = parts.collect();
    let [crl, ca, leaf, intermediates @ ..] = &parts[..] else { return false };

    let mut verifier = Verifier::new(Arc::new(TrustStore::from_certificates(vec![ca.clone()])));
    verifier.revocations = Revocations::parse(crl).ok().map(Arc::new);
    if let Ok(certificate) = Certificate::parse(leaf) {
        assert_ne!(certificate.common_name().as_deref(), Some(""));
        assert_printable(&certificate.date_problem(NOW).unwrap_or_else(|| certificate.subject()));
    }

    let host = ["a.db.corp.test", "127.0.0.1"][input.len() % 2].try_into().unwrap();
    let verified =
        verifier.verify_server_cert(leaf, intermediates, &host, &[], NOW).map(drop).or_else(|error| {
            assert_printable(&tenure_tls::explain(&error));
            verifier.verify_chain(leaf, intermediates, Usage::Client, NOW)
        });

    match &verified {
        Err(error) => assert_printable(&tenure_tls::explain(error)),
        Ok(()) if leaf == ca => {}
        Ok(()) => {
            assert!(is_signed(leaf, ca, intermediates, &signed), "accepted without a path of signatures");
            compare_with_webpki(leaf, ca, intermediates);
        }
    }
    verified.is_ok()
}

fn assert_printable(text: &str) {
    assert!(!text.contains(char::is_control), "{text:?}");
}

/// The content that [`expand`] signed, and the public key that verifies it.
type Signed = (Vec<u8>, &'static [u8]);

/// Returns whether signatures lead from `ca` to `leaf`. Parses nothing, so it shares no bug with the
/// verifier.
fn is_signed(leaf: &[u8], ca: &[u8], intermediates: &[CertificateDer<'_>], signed: &[Signed]) -> bool {
    let contains = |whole: &[u8], part: &[u8]| whole.windows(part.len()).any(|window| window == part);
    let has_issuer = |certificate: &[u8], issuers: &[&[u8]]| {
        let mut signatures = signed.iter().filter(|(content, _)| contains(certificate, content));
        signatures.any(|(_, key)| issuers.iter().any(|issuer| contains(issuer, key)))
    };

    let mut issuers = vec![ca];
    while let Some(next) =
        intermediates.iter().find(|next| !issuers.contains(&next.as_ref()) && has_issuer(next, &issuers))
    {
        issuers.push(next);
    }
    has_issuer(leaf, &issuers)
}

/// webpki refuses many forms that private CAs use, so only some of its reasons count.
fn compare_with_webpki(
    leaf: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) {
    use webpki::Error::*;

    // With several paths, the reason may be that of another one.
    let (Ok(anchor), 0 | 1) = (webpki::anchor_from_trusted_cert(ca), intermediates.len()) else { return };
    let Ok(leaf) = webpki::EndEntityCert::try_from(leaf) else { return };

    let algorithms = tenure_tls::crypto_provider().signature_verification_algorithms.all;
    let usage = webpki::KeyUsage::server_auth();
    let error = leaf.verify_for_usage(algorithms, &[anchor], intermediates, NOW, usage, None, None).err();
    let is_shared_rule = matches!(
        error,
        Some(CertExpired { .. } | CertNotValidYet { .. } | EndEntityUsedAsCa | InvalidSignatureForPublicKey)
    );
    assert!(!is_shared_rule, "accepted, but webpki reports {error:?}");
}

/// Expands the abbreviations up to the next unmatched closing bracket.
fn expand(text: &mut std::slice::Iter<'_, u8>, signed: &mut Vec<Signed>) -> Vec<u8> {
    let mut der = Vec::new();
    while let Some(&byte) = text.next().filter(|byte| !b"}]".contains(byte)) {
        if !b"{[$".contains(&byte) {
            der.push(byte);
            continue;
        }

        let argument = text.next().copied().unwrap_or_default();
        let key = &KEYS[usize::from(argument) % KEYS.len()];
        match byte {
            b'{' => der.extend(encode(argument, &expand(text, signed))),
            b'$' => der.extend(key.public_key().as_ref()),
            _ => {
                let content = encode(0x30, &expand(text, signed));
                // The limit keeps deep nesting cheap.
                if signed.len() < 16 {
                    let signature = encode(0x03, &[&[0], key.sign(&content).as_ref()].concat());
                    der.extend(encode(0x30, &[&content, ED25519, &signature].concat()));
                    signed.push((content, key.public_key().as_ref()));
                }
            }
        }
    }
    der
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let header: &[u8] = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => &[tag, low],
        [0, low] => &[tag, 0x81, low],
        [high, low] => &[tag, 0x82, high, low],
    };
    [header, content].concat()
}

/// Returns inputs, and whether each is a valid chain. Characters up to U+00FF stand for bytes.
fn seeds() -> Vec<(Vec<u8>, bool)> {
    const ALGORITHM: &str = "{0{\x06+ep}}";
    const DATES: &str = "{\x17200101000000Z}{\x1820500101000000Z}";
    const ORGANIZATION: &str = "{1{0{\x06U\x04\x0a}{\x0ccorp}}}";

    let name = |number: usize| {
        let common_name = ["{\x13root}", "{\x14ca\u{eb}}", "{\x1e\0m\0e}", "{\x0csub}"][number];
        ["{0", ORGANIZATION, "{1{0{\x06U\x04\x03}", common_name, "}}}"].concat()
    };
    let issue = |subject: usize, issuer: usize, extensions: &str| {
        let key = format!("{{0{ALGORITHM}{{\x03\0${subject}}}}}");
        let fields =
            format!("{{\x02{subject}}}{ALGORITHM}{}{{0{DATES}}}{}{key}", name(issuer), name(subject));
        match extensions {
            "" => format!("[{issuer}{fields}]"),
            _ => format!("[{issuer}{{\u{a0}{{\x02\x02}}}}{fields}{{\u{a3}{{0{extensions}}}}}]"),
        }
    };
    let extension =
        |id: u8, value: &str| format!("{{0{{\x06U\x1d{}}}{{\x01\u{ff}}}{{\x04{value}}}}}", char::from(id));
    let crl = |issuer, serial: u8| {
        format!("[{issuer}{ALGORITHM}{}{DATES}{{0{{0{{\x02{serial}}}{{\x17200101000000Z}}}}}}]", name(issuer))
    };

    let as_ca = extension(19, "{0{\x01\u{ff}}{\x02\x02}}") + &extension(15, "{\x03\x01\x06}");
    let usage = extension(37, "{0{\x06+\x06\x01\x05\x05\x07\x03\x01}{\x06+\x06\x01\x05\x05\x07\x03\x02}}");
    let names = "{0{\u{82}*.db.corp.test}{\u{87}\x7f\0\0\x01}{\u{86}s://u@a.corp.test:1/x}{\u{81}a@corp.test}\
                 {\u{a0}{\x06*\x03}{\u{a0}{\x0ca}}}{\u{87}\0\0\0\0\0\0\0\0\0\0\u{ff}\u{ff}\x0b\0\0\x01}}";
    let permitted = "{0{\u{a0}{0{\u{82}corp.test}}{0{\u{86}.corp.test}}{0{\u{81}corp.test}}{0{\u{a4}{0";
    let excluded =
        "}}}}{\u{a1}{0{\u{82}hr.corp.test}}{0{\u{81}b@corp.test}}{0{\u{87}\x0a\0\0\0\u{ff}\0\0\0}}}}";
    let constraints = extension(30, &[permitted, ORGANIZATION, excluded].concat());
    let policies = extension(32, "{0{0{\x06*\x03}}}") + &extension(31, "{0{0{\u{a0}{\u{a0}{\u{86}s:x}}}}}");

    let root = issue(0, 0, &as_ca);
    let leaf = issue(2, 1, &(extension(17, names) + &usage));
    let chain = format!("|{root}|{leaf}|{}", issue(1, 0, &format!("{as_ca}{constraints}")));
    let rsa = "{0{\x06*\u{86}H\u{86}\u{f7}\r\x01\x01\x01}{\x05}}{\x03\0{0{\x02\0\u{ff}$2}{\x02\x03}}}";
    let seeds = [
        (format!("|{root}|{root}"), true),
        (format!("|{}|{}", issue(0, 0, ""), issue(2, 0, "")), true),
        (
            format!("|{root}|{leaf}|{}|{}", issue(3, 0, &as_ca), issue(1, 3, &format!("{as_ca}{policies}"))),
            true,
        ),
        (format!("|{root}|{leaf}|{}", issue(1, 0, &usage)), false),
        (crl(0, 2) + &chain, true),
        (crl(1, 2) + &chain, false),
        (chain.replace("[1", "[3"), false),
        (chain.replace("*.db", "*"), false),
        (chain.replace(&format!("{ALGORITHM}{{\x03\0$2}}"), rsa), false),
        (chain, true),
    ];
    seeds.map(|(text, is_valid)| (text.chars().map(|character| character as u8).collect(), is_valid)).into()
}
