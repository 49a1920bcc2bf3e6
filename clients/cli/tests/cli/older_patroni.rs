//! Tests that operators learn of a Patroni that needs `--legacy-etcd-auth`.

use tenure_harness::http::send_raw;

use crate::fixture::single::{Single, printed};

fn enable_auth(member: &Single) {
    for line in ["user add root:secret --role root", "auth enable"] {
        member.ok(line);
    }
}

fn list_members_as(member: &Single, version: &str) {
    let request = format!(
        "POST /v3/cluster/member/list HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         user-agent: Patroni/{version} Python/3.11.2 Linux\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    send_raw(member.server.launch.client_port, &request);
}

#[test]
fn doctor_reports_only_an_older_patroni_that_was_refused() {
    for (flags, version, is_reported) in
        [(&[][..], "4.0.7", true), (&[], "4.1.1", false), (&["--legacy-etcd-auth"], "4.0.7", false)]
    {
        let member = Single::start(flags);
        enable_auth(&member);
        list_members_as(&member, version);

        let output = member.run("--user root:secret doctor");
        let text = printed(&output);
        assert_eq!(text.contains("--legacy-etcd-auth"), is_reported, "{version}: {text}");
    }
}

#[test]
fn migrate_warns_of_an_older_patroni_if_authentication_is_enabled() {
    let source = Single::start(&[]);
    for (name, version) in [("a", "3.0.2"), ("b", "4.1.5")] {
        source.ok(&format!(r#"put /service/db/members/{name} '{{"api_url":"u","version":"{version}"}}'"#));
    }

    let migrate = |flags: &str| {
        let target = Single::start(&[]);
        let line = format!("migrate --once --from {} --to {} {flags}", source.address(), target.address());
        printed(&crate::fixture::tenure(&line.split_whitespace().collect::<Vec<_>>()))
    };
    let without_auth = migrate("");
    assert!(without_auth.contains("copied revision") && !without_auth.contains("Patroni"), "{without_auth}");

    enable_auth(&source);
    let with_auth = migrate("--from-user root:secret --allow-unprotected");
    assert!(with_auth.contains("Patroni 3.0.2 works with a password only if"), "{with_auth}");
}
