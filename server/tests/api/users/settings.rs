//! Tests that a security setting that cannot take effect stops the start or causes a warning, and
//! that `tenured config check` says the same.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use tenure_harness::{Cluster, Launch};
use tonic::Code;

use super::callers::{User, enable_auth, start_server};

/// Runs `tenured config check` in `dir`. Returns whether it succeeded, its output and its errors.
fn check(dir: &Path, flags: &[&str]) -> (bool, String, String) {
    let mut command = Command::new(Launch::program_under_test());
    let output = command.args(["config", "check"]).args(flags).current_dir(dir).env_clear().output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.success(), text(output.stdout), text(output.stderr))
}

#[test]
fn unusable_settings_fail_the_check_and_the_start() {
    let files = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &str, mode| {
        fs::write(files.path().join(name), content).unwrap();
        fs::set_permissions(files.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    write(
        "key",
        &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem(),
        0o600,
    );
    write(
        "other.pub",
        &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem(),
        0o600,
    );
    write("empty", "\n", 0o600);
    write("shared", "a password", 0o644);
    write("spaces", "a password \n", 0o600);
    write("lines", "a password\nanother line\n", 0o600);
    write("long", &"x".repeat(73), 0o600);

    for (flag, expected) in [
        ("--auth-token=jwt,sign-method=ES256,priv-key=DIR/key,pub-key=DIR/other.pub", "does not belong to"),
        ("--auth-token=jwt,sign-method=RS256,pub-key=DIR/other.pub", "requires an RSA key"),
        ("--auth-token=jwt,sign-method=ES256,priv-key=DIR/missing", "cannot read"),
        ("--auth-token=jwt,sign-method=ES256,priv-key=DIR/key,ttl=0s", "ttl must be at least 1s"),
        ("--auth-token=jwt,sign-method=HS256,priv-key=DIR/empty", "anyone could sign"),
        ("--audit-log=DIR/missing/audit", "--audit-log: cannot open"),
        ("--audit-log=DIR", "--audit-log: cannot open"),
        ("--recover-root=DIR/empty", "the file is empty"),
        ("--recover-root=DIR/shared", "chmod 600"),
        ("--recover-root=DIR/spaces", "ends with whitespace"),
        ("--recover-root=DIR/lines", "more than one line"),
        ("--recover-root=DIR/long", "longer than 72 bytes"),
        ("--initial-auth=root-certificate", "would lock out all clients"),
    ] {
        let flag = flag.replace("DIR", files.path().to_str().unwrap());
        let (is_valid, _, errors) = check(files.path(), &[&flag]);
        assert!(!is_valid && errors.contains(expected), "{flag}: {errors}");

        let mut server = Cluster::prepared(1, &[&flag]).members.remove(0);
        server.spawn();
        assert_eq!(server.wait_for_exit(), Some(1), "{flag}");
        assert!(server.log().contains(expected), "{flag}");
    }
}

#[test]
fn settings_without_effect_cause_warnings() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("secret"), "a shared secret").unwrap();
    let password = dir.path().join("password");
    fs::write(&password, " a password\n").unwrap();
    fs::set_permissions(&password, fs::Permissions::from_mode(0o600)).unwrap();

    for (line, expected) in [
        ("--audit-log-calls=all", "--audit-log-calls has no effect"),
        ("--auth-token=simple,ttl=5m", "options of --auth-token have no effect"),
        ("--auth-token=jwt,sign-method=HS256,priv-key=secret --auth-token-ttl=60", "--auth-token-ttl has no"),
        (
            "--auth-token=jwt,sign-method=HS256,priv-key=secret,pub-key=other",
            "pub-key in --auth-token has no",
        ),
        ("--recover-root=missing", "--recover-root has no effect"),
        ("--recover-root=password", "starts with whitespace"),
    ] {
        let (is_valid, _, warnings) = check(dir.path(), &line.split(' ').collect::<Vec<_>>());
        assert!(is_valid && warnings.contains(expected), "{line}: {warnings}");
    }
}

#[test]
fn config_file_accepts_a_network_list_and_the_recover_root_flag() {
    let dir = tempfile::tempdir().unwrap();
    let settings = "check-networks: [10.0.0.0/8, 192.168.0.0/16]\ndata-dir: data\naudit-log: data/audit\n";
    fs::write(dir.path().join("t.yml"), settings).unwrap();

    let (is_valid, settings, errors) = check(dir.path(), &["t.yml", "--recover-root=word"]);
    assert!(is_valid && !errors.contains("not used"), "{errors}");
    assert!(
        settings.contains("10.0.0.0/8,192.168.0.0/16") && settings.contains("recover-root: word"),
        "{settings}"
    );
    assert!(!dir.path().join("data").exists(), "the check changes nothing");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn forged_jwt_is_refused_without_parsing_its_json() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "a shared secret").unwrap();
    let server =
        start_server(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={}", file.path().display())]);
    enable_auth(&server).await;
    let peak_kib = || -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };

    // Parsed, these 700 KB would take over 60 MiB.
    let header = URL_SAFE_NO_PAD.encode(format!("[{}0]", r#"{"":0},"#.repeat(100_000)));
    let forger = User::anonymous(&server).await.with_token(&format!("{header}.e30.AAAA"));
    let before_kib = peak_kib();
    assert_eq!(forger.put("a").await.unwrap_err().code(), Code::Unauthenticated);

    let growth_kib = peak_kib() - before_kib;
    assert!(growth_kib < 30 << 10, "the server grew by {growth_kib} KiB");
}

#[tokio::test]
async fn jwt_is_refused_before_its_nbf_time() {
    const SECRET: &str = "a shared secret";
    const DISTANT_S: u64 = 1 << 40;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), SECRET).unwrap();
    let server =
        start_server(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={}", file.path().display())]);
    enable_auth(&server).await;
    let anonymous = User::anonymous(&server).await;

    let user_from = |not_before_s: u64| {
        let claims = json!({ "username": "app", "revision": 100, "nbf": not_before_s, "exp": DISTANT_S + 1 });
        let parts = [json!({ "alg": "HS256" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
        anonymous.with_token(&format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    };
    user_from(1).put("/app/a").await.unwrap();
    assert_eq!(user_from(DISTANT_S).put("/app/a").await.unwrap_err().code(), Code::Unauthenticated);
}
