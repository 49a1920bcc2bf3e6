//! Tests the flags for TLS, which depend on one another and on the URLs.

use std::time::Duration;

use tenure_harness::{CertificateAuthority, Launch, Program};

use crate::config::{error_of, run_with_env};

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
}

#[test]
fn tls_settings_without_effect_are_errors() {
    for (line, expected) in [
        (
            "--cert-file c --key-file k --trusted-ca-file a --client-cert-auth",
            "--cert-file and related flags are not used: --listen-client-urls has no https:// URL",
        ),
        (
            "--peer-auto-tls --listen-peer-urls http://0.0.0.0:1",
            "--peer-auto-tls and related flags are not used",
        ),
        (
            "--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a --peer-client-cert-auth --initial-advertise-peer-urls https://a:1",
            "--peer-cert-file and related flags are not used",
        ),
        (
            "--cert-file c --key-file k --client-cert-auth",
            "--client-cert-auth has no effect without --trusted-ca-file",
        ),
        (
            "--peer-cert-file c --peer-key-file k --peer-client-cert-auth",
            "--peer-client-cert-auth has no effect without --peer-trusted-ca-file",
        ),
        ("--client-cert-auth", "--client-cert-auth has no effect without --cert-file"),
        ("--peer-trusted-ca-file f", "--peer-trusted-ca-file has no effect without --peer-cert-file"),
        (
            "--peer-auto-tls --peer-trusted-ca-file f",
            "--peer-trusted-ca-file has no effect without --peer-cert-file",
        ),
        ("--auto-tls --client-crl-file f", "--client-crl-file has no effect without --trusted-ca-file"),
        ("--auto-tls --client-cert-allowed-cn a", "--client-cert-allowed-cn has no effect without --trusted"),
        (
            "--peer-auto-tls --peer-cert-allowed-cn a",
            "--peer-cert-allowed-cn has no effect without --peer-cert-file",
        ),
        ("--peer-cert-allowed-cn ,", "--peer-cert-allowed-cn contains no name"),
        ("--peer-client-cert-file c --peer-client-key-file k", "--peer-client-cert-file has no effect"),
        ("--cipher-suites TLS_AES_128_GCM_SHA256 --tls-max-version TLS1.2", "--cipher-suites contains only"),
    ] {
        let (code, error) = error_of(line);
        assert!(code == 1 && error.starts_with(expected), "{line}: {error}");
    }
}

#[test]
fn incomplete_peer_tls_configuration_causes_a_warning() {
    const PEER: &str = "--peer-cert-file c --peer-key-file k";
    for (line, expected) in [
        ("--initial-advertise-peer-urls https://a:1", "--peer-cert-file and related flags are not used"),
        ("--listen-peer-urls http://127.0.0.1:1", "--peer-cert-file and related flags are not used"),
        (
            "--listen-peer-urls https://0.0.0.0:1,http://0.0.0.0:1 --peer-trusted-ca-file f",
            "http://0.0.0.0:1, which accepts connections without a certificate",
        ),
    ] {
        let warnings = run_with_env(&format!("{PEER} {line}"), &[]).1;
        assert!(warnings.iter().any(|warning| warning.contains(expected)), "{line}: {warnings:?}");
    }
}

#[test]
fn config_check_reads_the_tls_files() {
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let other = CertificateAuthority::new(files.path(), "other");
    let (certificate, key) = ca.issue("127.0.0.1", 1);
    let (expired, expired_key) = ca.issue_until("127.0.0.1", 2, 2020);
    let missing = files.path().join("missing");

    let check = |paths: [&std::path::Path; 3]| {
        let mut arguments =
            ["config", "check", "--listen-peer-urls=https://127.0.0.1:1"].map(str::to_owned).to_vec();
        let flags = ["cert-file", "key-file", "trusted-ca-file"].into_iter().zip(paths);
        arguments.extend(flags.map(|(flag, path)| format!("--peer-{flag}={}", path.display())));
        let finished =
            Program::start(&Launch::program_under_test(), &arguments).finish(Duration::from_mins(1));
        (finished.code(), finished.stderr)
    };
    assert_eq!(check([&certificate, &key, &ca.file]), (0, String::new()));

    for (paths, expected_code, expected) in [
        ([&expired, &expired_key, &ca.file], 0, &["expired on Jan  1 00:00:00 2020"][..]),
        ([&certificate, &key, &other.file], 0, &["will refuse this certificate"]),
        (
            [&certificate, &expired_key, &missing],
            1,
            &["does not match the certificate", "missing: No such file"],
        ),
    ] {
        let (code, stderr) = check(paths.map(|path| path.as_path()));
        assert_eq!((code, stderr.lines().count()), (expected_code, expected.len()), "{stderr}");
        assert!(expected.iter().all(|text| stderr.contains(text)), "{stderr}");
    }
}
