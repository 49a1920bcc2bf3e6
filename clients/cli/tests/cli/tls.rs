//! Tests the causes that TLS errors name, and the renewal of a client's certificate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use tenure_harness::{CertificateAuthority, Launch, Program, Server, eventually};

use crate::fixture::{TIMEOUT, run_err, run_ok};

type Pair = (PathBuf, PathBuf);

/// Starts a member that requires client certificates, and returns it with its address.
fn start((certificate, key): &Pair, ca_file: &Path) -> (Server, String) {
    let home = tempfile::tempdir().unwrap();
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let address = format!("127.0.0.1:{}", launch.client_port);
    launch.extra_flags.extend([
        format!("--listen-client-urls=https://{address}"),
        format!("--advertise-client-urls=https://{address}"),
        format!("--cert-file={}", certificate.display()),
        format!("--key-file={}", key.display()),
        format!("--trusted-ca-file={}", ca_file.display()),
    ]);
    (Server::start_as(launch, home), address)
}

fn flags(address: &str, ca_file: Option<&Path>, pair: Option<&Pair>) -> Vec<String> {
    let mut flags = vec![format!("--endpoints={address}")];
    flags.extend(ca_file.map(|path| format!("--cacert={}", path.display())));
    if let Some((certificate, key)) = pair {
        flags.extend([format!("--cert={}", certificate.display()), format!("--key={}", key.display())]);
    }
    flags
}

fn arguments<'a>(command: &'a str, flags: &'a [String]) -> Vec<&'a str> {
    command.split(' ').chain(flags.iter().map(String::as_str)).collect()
}

#[test]
fn tls_errors_name_their_cause() {
    let files = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let other = CertificateAuthority::new(files.path(), "other");
    let (_server, address) = start(&ca.issue("127.0.0.1", 1), &ca.file);
    let plain = Server::start();

    let client = ca.issue("client", 2);
    let stranger = other.issue("client", 2);
    let expired = ca.issue_until("client", 3, 2020);
    let mismatched = (client.0.clone(), stranger.1.clone());
    let by_name = address.replace("127.0.0.1", "localhost");
    let plain_address = format!("127.0.0.1:{}", plain.launch.client_port);
    let trusted = Some(ca.file.as_path());
    let cases = [
        (flags(&address, None, None), "the member requires TLS"),
        (flags(&address, trusted, None), "requires a client certificate); pass --cert and --key"),
        (flags(&address, trusted, Some(&stranger)), "does not trust the CA that signed our certificate"),
        (flags(&address, trusted, Some(&expired)), "our certificate has expired"),
        (flags(&address, trusted, Some(&mismatched)), "the key does not match the certificate"),
        (flags(&address, Some(&other.file), Some(&client)), "pass the cluster's CA certificate"),
        (flags(&by_name, trusted, Some(&client)), "only valid for 127.0.0.1"),
        (flags(&plain_address, trusted, None), "the member does not use TLS"),
    ];

    // A write, a status query, and a call that does not go through the client library.
    let check = |(flags, cause): &(Vec<String>, &str)| {
        let backups = TempDir::new().unwrap();
        let save = format!("snapshot save {}", backups.path().join("backup").display());
        for command in ["put a b", "endpoint status", &save] {
            let (_, stderr) = run_err(&arguments(command, flags));
            assert!(stderr.contains(cause) && !stderr.contains("start one"), "{command} {flags:?}: {stderr}");
        }

        // Waiting would not help.
        let (code, stderr) = run_err(&[arguments("lock a --wait 1h", flags), vec!["--", "true"]].concat());
        assert!(code == 77 && stderr.contains(cause), "{flags:?}: {stderr}");
    };

    // Some calls are retried until their timeout, so the cases run in parallel.
    std::thread::scope(|scope| {
        for case in &cases {
            scope.spawn(move || check(case));
        }
    });
}

#[test]
#[ignore = "needs openssl"]
fn certificates_created_with_openssl_defaults_are_accepted() {
    let files = TempDir::new().unwrap();
    let path = |name: &str| files.path().join(name);
    let script = "new='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        openssl req -x509 $new -keyout ca.key -out ca.crt -subj /CN=ca -addext subjectAltName=IP:127.0.0.1
        openssl req $new -keyout v1.key -subj /CN=v1 | openssl x509 -req -CA ca.crt -CAkey ca.key -out v1.crt";
    let output = Command::new("sh").args(["-ec", script]).current_dir(&files).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let self_signed = (path("ca.crt"), path("ca.key"));
    let (_server, address) = start(&self_signed, &self_signed.0);
    for pair in [&self_signed, &(path("v1.crt"), path("v1.key"))] {
        let flags = flags(&address, Some(&self_signed.0), Some(pair));
        for command in ["put a b", "endpoint health --cluster", "defrag"] {
            run_ok(&arguments(command, &flags));
        }
    }
}

/// The holder's certificate changes to a new CA before the member trusts that CA.
#[test]
#[ignore = "takes too long for the default run"]
fn lock_survives_rotation_to_a_client_certificate_not_yet_trusted() {
    let files = TempDir::new().unwrap();
    let path = |name: &str| files.path().join(name);
    let old = CertificateAuthority::new(files.path(), "old");
    let new = CertificateAuthority::new(files.path(), "new");
    fs::copy(&old.file, path("trusted")).unwrap();
    let (mut server, address) = start(&old.issue("127.0.0.1", 1), &path("trusted"));

    let used = old.issue("holder", 2);
    let holder_flags = flags(&address, Some(&old.file), Some(&used));
    let command =
        [arguments("lock stock --ttl 15s", &holder_flags), vec!["--", "sh", "-c", "echo held; read line"]];
    let mut holder = Program::start(Path::new(env!("CARGO_BIN_EXE_tenure")), &command.concat());
    assert!(holder.wait_for_lines(1, TIMEOUT));

    let renewed = new.issue("holder", 3);
    fs::copy(&renewed.0, &used.0).unwrap();
    fs::copy(&renewed.1, &used.1).unwrap();
    // The log has at most one refusal a second, so these outlast the TTL.
    let refusals = || server.log().matches("UnknownIssuer").count();
    eventually("the new certificate is refused repeatedly", 4 * TIMEOUT, || (refusals() > 15).then_some(()));

    // From here on, only the new certificate can release the lock.
    server.kill();
    fs::copy(&new.file, path("trusted")).unwrap();
    server.restart();
    holder.write_stdin("done\n");
    let finished = holder.finish(TIMEOUT);
    assert_eq!((finished.code(), finished.stderr.as_str()), (0, ""));
}
