//! Tests the settings that ask for authentication from the start, and the refusal to enable it where
//! that would empty DNS.

use serde_json::json;
use tenure_harness::{CertificateAuthority, Cluster, Server, eventually, free_port, post};

use super::TIMEOUT;
use super::callers::start_server;
use crate::api::caller::Caller;

fn set_password(server: &mut Server, password: &str) {
    server.launch.wrapper = vec!["env".to_owned(), format!("TENURE_ROOT_PASSWORD={password}")];
}

fn is_open(server: &Server) -> bool {
    let (head, body) = post(server.launch.client_port, "/v3/kv/put", r#"{"key": "YQ=="}"#);
    assert!(head.starts_with("HTTP/1.1 200") || body.contains("user name is empty"), "{body}");
    head.starts_with("HTTP/1.1 200")
}

fn wait_for_problem(caller: &Caller, code: &str) {
    eventually(code, TIMEOUT, || {
        caller.call("/v1/problems/list", &json!({})).to_string().contains(code).then_some(())
    });
}

#[test]
fn root_password_secures_every_member_of_a_new_cluster_before_it_serves() {
    let mut cluster = Cluster::prepared(3, &["--bcrypt-cost=4"]);
    for member in &mut cluster.members {
        set_password(member, "made-up-word");
        member.spawn();
    }

    for member in &mut cluster.members {
        member.wait_until_ready();
        assert!(!is_open(member));
        let login = json!({"name": "root", "password": "made-up-word"});
        Caller::anonymous(member).call("/v3/auth/authenticate", &login);
        assert!(!member.log().contains("made-up-word"));
    }
}

#[test]
fn root_password_applies_only_to_data_that_has_never_had_root() {
    let mut server = start_server(&[&format!("--listen-dns=127.0.0.1:{}", free_port())]);
    assert!(is_open(&server));
    let restart = |server: &mut Server, password| {
        server.stop();
        set_password(server, password);
        server.restart();
    };

    restart(&mut server, "root");
    assert!(!is_open(&server));
    eventually("a warning", TIMEOUT, || server.log().contains("DNS exposes no names").then_some(()));

    restart(&mut server, "other");
    let anonymous = Caller::anonymous(&server);
    anonymous.login("root").call("/v3/auth/disable", &json!({}));
    anonymous.call("/v3/auth/user/delete", &json!({"name": "root"}));

    restart(&mut server, "other");
    assert!(is_open(&server));
    wait_for_problem(&anonymous, "auth-disabled");
}

#[test]
fn initial_auth_secures_existing_data_unless_root_could_not_log_in() {
    let mut server = start_server(&[]);
    assert!(is_open(&server));
    server.stop();

    server.launch.extra_flags.push("--initial-auth=root-certificate".to_owned());
    server.spawn();
    assert_eq!(server.wait_for_exit(), Some(1));
    assert!(server.latest_log().contains("would lock out all clients"));

    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let listen = format!("--listen-client-urls={},https://127.0.0.1:{}", server.endpoint(), free_port());
    let tls = [("cert-file", cert), ("key-file", key), ("trusted-ca-file", ca.file.clone())];
    server.launch.extra_flags.extend(tls.map(|(flag, path)| format!("--{flag}={}", path.display())));
    server.launch.extra_flags.extend([listen, "--client-cert-auth".to_owned()]);
    server.restart();
    assert!(!is_open(&server));
}

/// Starts two members without authentication, of which the second serves DNS. The cluster has the
/// user root and an instance of the service `web`.
fn start_cluster_with_dns() -> Cluster {
    let mut cluster = Cluster::configured(2, |number, launch| {
        launch.extra_flags.push("--bcrypt-cost=4".to_owned());
        if number == 1 {
            launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{}", free_port()));
        }
    });
    cluster.start_all();
    let anonymous = Caller::anonymous(&cluster.members[0]);
    anonymous.call("/v3/auth/user/add", &json!({"name": "root", "password": "root"}));
    anonymous.call("/v3/auth/user/grant", &json!({"user": "root", "role": "root"}));

    let instance = json!({"service": "web", "id": "a", "incarnation": 1, "ttl_s": 600});
    Caller::anonymous(&cluster.members[1]).call("/v1/registry/register", &json!({"registration": instance}));
    cluster
}

fn restart_with(server: &mut Server, flag: &str) {
    server.stop();
    server.launch.extra_flags.push(flag.to_owned());
    server.restart();
}

#[test]
fn authentication_is_refused_while_it_would_empty_the_dns_of_any_member() {
    let mut cluster = start_cluster_with_dns();
    let anonymous = Caller::anonymous(&cluster.members[0]);

    let (status, refusal) = anonymous.send("/v3/auth/enable", &json!({}));
    let text = refusal["message"].as_str().unwrap();
    assert!(status == 400 && text.contains("DNS of m1 ") && text.contains("--dns-names"), "{status} {text}");

    restart_with(&mut cluster.members[1], "--dns-names=web");
    assert!(is_open(&cluster.members[1]));
    anonymous.call("/v3/auth/enable", &json!({}));
}

#[test]
#[ignore = "takes too long for the default run"]
fn dns_without_names_is_a_problem_once_authentication_is_enabled() {
    let mut cluster = start_cluster_with_dns();
    let anonymous = Caller::anonymous(&cluster.members[0]);
    restart_with(&mut cluster.members[1], "--dns-names=web");
    assert!(is_open(&cluster.members[1]));
    anonymous.call("/v3/auth/enable", &json!({}));

    restart_with(&mut cluster.members[1], "--dns-names=");
    wait_for_problem(&anonymous.login("root"), "dns-empty");
}
