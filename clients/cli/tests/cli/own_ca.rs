//! Tests `tenure secure` with CAs that it did not generate, and with files of earlier runs.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use crate::fixture::single::printed;
use crate::fixture::tenure;

/// Shell functions for the cases: `key NAME`, `root NAME [OPTIONS]` for an existing key, and
/// `intermediate [OPTIONS]`, which makes `ca` with the issuer `top`.
const FUNCTIONS: &str = r#"
key() { openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out "$1.key"; }
root() { name=$1; shift; openssl req -x509 -new -key "$name.key" -subj "/CN=$name" -out "$name.crt" "$@"; }
intermediate() { key top; root top "$@"; key ca; root ca -CA top.crt -CAkey top.key; }
"#;

const ACCEPTED: &[&str] = &[
    "openssl genrsa -traditional -out ca.key 2048; root ca",
    "openssl ecparam -name secp384r1 -genkey -out ca.key; root ca",
    "openssl genpkey -algorithm ed25519 -out ca.key; root ca",
    "key ca; root ca -subj /DC=test/DC=example/OU=a+OU=b/CN=ours",
    "key ca; root ca -addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none",
    r"key ca; root ca; sed -i 's/$/\r/' ca.crt ca.key",
    "key ca; root ca -addext 'nameConstraints=critical,permitted;DNS:example.test,permitted;IP:10.0.0.0/255.0.0.0'",
    "key ca; root ca; openssl ec -in ca.key -no_public -out k; mv k ca.key",
    "intermediate; cat top.crt >> ca.crt",
    "intermediate; cat top.crt ca.crt > both; mv both ca.crt",
];

/// Each case with a part of its error message.
const REFUSED: &[(&str, &str)] = &[
    ("key ca; root ca; key ca", "does not match any certificate"),
    ("key ca; root ca; openssl pkey -in ca.key -aes256 -passout pass:word -out k; mv k ca.key", "encrypted"),
    ("key ca; root ca; openssl ec -in ca.key -aes256 -passout pass:word -out k; mv k ca.key", "encrypted"),
    ("key ca; root ca; cat ca.key >> ca.crt", "contains a private key"),
    ("key ca; root ca; openssl x509 -in ca.crt -outform der -out d; mv d ca.crt", "no PEM certificate"),
    ("key ca; root ca; openssl x509 -in ca.crt -key ca.key -days -1 -out e; mv e ca.crt", "expired"),
    ("key ca; root ca -addext basicConstraints=CA:FALSE", "is not a CA"),
    ("key ca; root ca -addext keyUsage=digitalSignature", "keyCertSign"),
    ("key ca; root ca -addext extendedKeyUsage=serverAuth", "clientAuth"),
    ("key ca; root ca -addext 'nameConstraints=permitted;DNS:other.test'", "name constraints"),
    (
        "intermediate -addext 'nameConstraints=permitted;DNS:other.test'; cat top.crt >> ca.crt",
        "name constraints",
    ),
    ("openssl genrsa -out ca.key 1024; root ca", "unsupported key"),
];

fn secure(directory: &Path, args: &[&str]) -> Output {
    tenure(&[&["secure", "--out", directory.to_str().unwrap()], args].concat())
}

fn assert_refused(output: &Output, expected: &str) {
    assert!(
        output.status.code() == Some(1) && printed(output).contains(expected),
        "{expected}: {}",
        printed(output)
    );
}

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", &format!("{FUNCTIONS}{script}")])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {}", printed(&output));
}

#[test]
#[ignore = "needs openssl"]
fn secure_issues_certificates_that_openssl_verifies() {
    for script in ACCEPTED {
        let home = tempfile::tempdir().unwrap();
        shell(home.path(), script);

        // The second run verifies the files of the first.
        for _ in 0..2 {
            let output = secure(home.path(), &["--hosts", "m=db.example.test"]);
            assert!(output.status.success(), "{script}: {}", printed(&output));
            assert!(printed(&output).contains("the CA expires on"), "{script}: {}", printed(&output));
        }
        shell(
            home.path(),
            "openssl verify -CAfile m/ca.crt -purpose sslserver -verify_hostname db.example.test m/server.crt
             openssl verify -CAfile m/ca.crt -purpose sslclient m/server.crt root.crt
             test ! -e top.crt || openssl verify -CAfile top.crt -untrusted root.crt root.crt",
        );
    }
}

#[test]
#[ignore = "needs openssl"]
fn secure_writes_nothing_for_an_unusable_ca() {
    for (script, expected) in REFUSED {
        let home = tempfile::tempdir().unwrap();
        shell(home.path(), script);

        assert_refused(&secure(home.path(), &["--hosts", "m=db.example.test"]), expected);
        assert!(!home.path().join("m").exists() && !home.path().join("root.key").exists(), "{script}");
    }
}

#[test]
fn secure_refuses_existing_files_that_do_not_work() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path();
    assert!(secure(out, &["--hosts", "m=db1", "--users", "app"]).status.success());

    assert_refused(&secure(out, &["--hosts", "m=db1", "--names", "balancer"]), "balancer");
    assert_refused(&secure(out, &["--hosts", "m=db1:4001"]), "peer URL other than");
    fs::copy(out.join("root.key"), out.join("app.key")).unwrap();
    assert_refused(&secure(out, &["--users", "app"]), "does not belong");
    fs::copy(out.join("root.crt"), out.join("app.crt")).unwrap();
    assert_refused(&secure(out, &["--users", "app"]), "not CN=app");

    shell(out, "rm ca.*");
    assert_refused(&secure(out, &["--hosts", "m=db1"]), "not signed by the CA");
    shell(out, "rm root.* m/server.*");
    assert_refused(&secure(out, &["--hosts", "m=db1"]), "another CA");
    assert!(!out.join("ca.key").exists());
}

#[test]
fn secure_rejects_hosts_that_cannot_form_a_cluster() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path().join("out");

    assert_refused(&secure(&out, &["--hosts", "a=db:2379,b=db:2380"]), "same port");
    assert_refused(&secure(&out, &["--hosts", "0.0.0.0"]), "others reach");
    assert_refused(&secure(&out, &["--hosts", "db", "--names", "https://balancer"]), "not a valid host name");
    assert!(!out.exists());
    assert!(secure(&out, &["--hosts", "db,fd00::1", "--names", "*.example.test"]).status.success());
}

#[test]
fn secure_distributes_an_added_ca_and_signs_with_the_ca_matching_the_key() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path().join("out");
    let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();
    assert!(secure(&out, &["--hosts", "m=db1"]).status.success());
    assert!(secure(&home.path().join("new"), &["--users", "root"]).status.success());

    shell(&out, "cat ../new/ca.crt >> ca.crt; cp ../new/ca.key .");
    assert!(secure(&out, &["--hosts", "m=db1"]).status.success());
    assert_eq!(read("m/ca.crt"), read("ca.crt"));

    shell(&out, "rm root.* m/server.*");
    assert!(secure(&out, &["--hosts", "m=db1"]).status.success());
    shell(&out, "cp ../new/ca.crt .; rm m/ca.crt");
    assert!(secure(&out, &["--hosts", "m=db1"]).status.success(), "the new CA alone verifies all files");
}
