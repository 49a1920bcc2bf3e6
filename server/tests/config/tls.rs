//! Tests the flags for TLS, which depend on one another and on the URLs.

use crate::{error_of, run_with_env};

#[test]
fn tls_requires_certificate_key_and_https_url() {
    const HTTPS: &str = "--advertise-client-urls https://a:2379 --listen-client-urls https://127.0.0.1:2379";
    assert_eq!(run_with_env(&format!("{HTTPS} --cert-file c --key-file k"), &[]).1, [""; 0]);

    for (line, expected) in [
        (
            HTTPS,
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:2379 \
             with HTTPS scheme",
        ),
        ("--cert-file c", "--cert-file and --key-file must both be given"),
        ("--peer-key-file k", "--peer-cert-file and --peer-key-file must both be given"),
        (
            "--listen-peer-urls https://127.0.0.1:2380 --cert-file c --key-file k",
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url https://127.0.0.1:2380 \
             with HTTPS scheme",
        ),
        (
            "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
            "--tls-min-version is greater than --tls-max-version",
        ),
        (
            "--tls-min-version TLS1.3 --cipher-suites TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "--cipher-suites cannot be set when only TLS1.3 is enabled; omit it",
        ),
        (
            "--peer-auto-tls --peer-cert-allowed-cn a --peer-cert-allowed-hostname b",
            "--peer-cert-allowed-cn and --peer-cert-allowed-hostname cannot both be given; choose one",
        ),
    ] {
        assert_eq!(error_of(line), (1, expected.to_owned()));
    }

    for (line, expected) in [
        (
            "--cert-file c --key-file k",
            "--cert-file and related flags are not used: --listen-client-urls has no https:// URL",
        ),
        ("--client-cert-auth", "--client-cert-auth has no effect without --cert-file"),
        ("--peer-trusted-ca-file f", "--peer-trusted-ca-file has no effect without --peer-cert-file"),
        (
            "--peer-auto-tls --peer-trusted-ca-file f",
            "--peer-trusted-ca-file has no effect without --peer-cert-file",
        ),
        ("--auto-tls --client-crl-file f", "--client-crl-file has no effect without --trusted-ca-file"),
        (
            "--peer-auto-tls --peer-cert-allowed-cn a",
            "--peer-cert-allowed-cn has no effect without --peer-cert-file",
        ),
    ] {
        let warnings = run_with_env(line, &[]).1;
        assert!(warnings.iter().any(|warning| warning.starts_with(expected)), "{line}: {warnings:?}");
    }
}
