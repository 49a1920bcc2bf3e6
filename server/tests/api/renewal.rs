//! Certificates, CAs and CRLs that change while members run.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tenure_harness::{CertificateAuthority, Cluster, Launch, Server, eventually, free_port, get};

use crate::api::tls::{accepts_certificate, path_string, require_mtls, write_through_each_member};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The first second of 2040 and of 2050.
const YEAR_2040: i64 = 2_208_988_800;
const YEAR_2050: i64 = 2_524_608_000;

/// Returns the gauge of certificate expiry for a usage, if the page has it.
fn expiry(port: u16, usage: &str) -> Option<i64> {
    let series = format!("tenure_certificate_expiry_timestamp_seconds{{usage=\"{usage}\"}} ");
    let (_, page) = get(port, "/metrics");
    page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok()).map(|value| value as i64)
}

fn copy_pair((certificate, key): &(PathBuf, PathBuf), dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    fs::copy(certificate, dir.join("tls.crt")).unwrap();
    fs::copy(key, dir.join("tls.key")).unwrap();
}

#[test]
fn key_pair_and_crl_reload_independently() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name);
    let ca = CertificateAuthority::new(files.path(), "ca");
    let client = ca.issue("client", 3);

    // Kubernetes renews a secret by swapping a link to a directory.
    copy_pair(&ca.issue_until("127.0.0.1", 1, 2040), &path("first"));
    copy_pair(&ca.issue_until("127.0.0.1", 2, 2050), &path("second"));
    symlink("first", path("current")).unwrap();
    let crl = ca.revoke(&[]);

    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    require_mtls(&mut launch, [&path("current/tls.crt"), &path("current/tls.key"), &ca.file]);
    let metrics = free_port();
    launch.extra_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"));
    launch.extra_flags.push(format!("--client-crl-file={}", path_string(&crl)));
    let server = Server::start_as(launch, home);
    let accepts_client = || accepts_certificate(server.launch.client_port, &ca, client.clone());
    let wait_for_log = |text: &str| {
        eventually(text, TIMEOUT, || expiry(metrics, "client").filter(|_| server.log().contains(text)))
    };

    assert_eq!(expiry(metrics, "client"), Some(YEAR_2040));
    assert!(expiry(metrics, "client_ca").unwrap() > YEAR_2050);
    assert_eq!(expiry(metrics, "peer"), None);

    // The new key is only half written when the link changes.
    let key = fs::read(path("second/tls.key")).unwrap();
    fs::write(path("second/tls.key"), &key[..key.len() / 2]).unwrap();
    symlink("second", path("next")).unwrap();
    fs::rename(path("next"), path("current")).unwrap();
    assert_eq!(wait_for_log("the private key is incomplete"), YEAR_2040);
    assert!(accepts_client());

    // The broken key does not hold back a revocation, and a half-written CRL does not undo it.
    ca.revoke(&[3]);
    eventually("the client is revoked", TIMEOUT, || (!accepts_client()).then_some(()));
    let list = fs::read(&crl).unwrap();
    fs::write(&crl, &list[..list.len() / 2]).unwrap();
    wait_for_log("no complete CRL found");
    assert!(!accepts_client());

    fs::write(path("second/tls.key"), key).unwrap();
    eventually("the new pair is in use", TIMEOUT, || {
        expiry(metrics, "client").filter(|time| *time == YEAR_2050)
    });
}

/// The steps of `docs/operations/security.md`. After each change, a member restarts to force new handshakes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn peer_ca_rotates_on_a_running_cluster() {
    let files = tempfile::tempdir().unwrap();
    let old = CertificateAuthority::new(files.path(), "old");
    let new = CertificateAuthority::new(files.path(), "new");
    let dirs = [0, 1, 2].map(|member| files.path().join(member.to_string()));
    let trust = |cas: &[&CertificateAuthority]| {
        let pem: String = cas.iter().map(|ca| fs::read_to_string(&ca.file).unwrap()).collect();
        dirs.iter().for_each(|dir| fs::write(dir.join("ca.crt"), &pem).unwrap());
    };

    let mut cluster = Cluster::prepared(3, &[]);
    for (server, dir) in cluster.members.iter_mut().zip(&dirs) {
        copy_pair(&old.issue_until("127.0.0.1", 1, 2040), dir);
        let launch = &mut server.launch;
        let url = launch.peer_url().replace("http:", "https:");
        launch.initial_cluster = launch.initial_cluster.as_ref().map(|list| list.replace("http:", "https:"));
        launch.extra_flags.extend([
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--peer-cert-file={}", path_string(&dir.join("tls.crt"))),
            format!("--peer-key-file={}", path_string(&dir.join("tls.key"))),
            format!("--peer-trusted-ca-file={}", path_string(&dir.join("ca.crt"))),
        ]);
    }
    trust(&[&old]);
    cluster.start_all();

    let reconnect = async |cluster: &mut Cluster| {
        cluster.members[0].stop();
        cluster.members[0].restart();
        cluster.wait_until_caught_up(0).await;
        write_through_each_member(cluster).await;
    };
    let renew = |cluster: &Cluster, member: usize| {
        copy_pair(&new.issue_until("127.0.0.1", 2, 2050), &dirs[member]);
        let port = cluster.members[member].launch.client_port;
        eventually("the new pair is in use", TIMEOUT, || {
            expiry(port, "peer").filter(|time| *time == YEAR_2050)
        });
    };

    trust(&[&old, &new]);
    renew(&cluster, 0);
    reconnect(&mut cluster).await;

    renew(&cluster, 1);
    renew(&cluster, 2);
    trust(&[&new]);
    reconnect(&mut cluster).await;

    let port = cluster.members[1].launch.peer_port;
    let outdated = old.issue("127.0.0.1", 3);
    eventually("the old CA is refused", TIMEOUT, || {
        (!accepts_certificate(port, &new, outdated.clone())).then_some(())
    });
    assert!(accepts_certificate(port, &new, new.issue("127.0.0.1", 3)));
}
