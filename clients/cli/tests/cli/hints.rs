//! Tests the hints for beginners' mistakes. They go to standard error, and change no exit code.

use crate::fixture::single::{Single, printed};

#[test]
fn mistaken_arguments_get_their_own_tip() {
    let member = Single::start(&[]);

    for (line, tip, misleading) in [
        ("put a 1 --ttl 10", "tenure lease grant", "-- --ttl"),
        ("put --ttl=10 a 1", "tenure lease grant", "-- --ttl"),
        ("ls config/", "get PREFIX --prefix", "similar"),
        ("ls keys", "get PREFIX --prefix", "similar"),
        ("ls lock", "similar", "--prefix"),
        ("ls -o yaml", "json", "--prefix"),
        ("register web 10.0.0.7:8080", "--host HOST --port PORT", "after --"),
        ("register web 10.0.0.7", "--host HOST --port PORT", "after --"),
        ("register web 8080", "--host HOST --port PORT", "after --"),
        ("register web --port 1 --check /health", "exec:SCRIPT", "after --"),
        ("break jobs/a", "tenure show NAME", "after --"),
        ("member add b --peer-urls 10.0.0.2:2380", "http://10.0.0.2:2380", "etcdserver"),
        ("register web ./server", "after --", "--host HOST"),
        ("register web './server --listen :8080'", "after --", "--host HOST"),
    ] {
        let (code, stderr) = member.err(line);
        assert!(code == 2 && stderr.contains(tip) && !stderr.contains(misleading), "{line}: {stderr}");
    }
}

#[test]
fn refusals_name_their_remedy() {
    let member = Single::start(&[]);

    for (line, code, remedy) in
        [("sem s -- true", 77, "pass --capacity"), ("transfer db/other --to n1", 1, "db/other is unknown")]
    {
        let (actual, stderr) = member.err(line);
        assert!(actual == code && stderr.contains(remedy), "{line}: {actual} {stderr}");
    }
}

#[test]
fn get_and_del_of_a_directory_point_to_prefix() {
    let member = Single::start(&[]);
    member.ok("put config/a 1");

    for (line, code, stdout, has_hint) in [
        ("get config/", 1, "", true),
        ("del config/", 0, "0 removed\n", true),
        ("get config/b", 1, "", false),
        ("del config/b", 0, "0 removed\n", false),
        ("del other/ --prefix", 0, "0 removed\n", false),
    ] {
        let output = member.run(line);
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(code), stdout.as_bytes()), "{line}");
        assert_eq!(printed(&output).contains("add --prefix"), has_hint, "{line}");
    }
}

#[test]
fn why_of_a_key_points_to_get() {
    let member = Single::start(&[]);
    let without_key = member.run("why config/a");
    assert_eq!(without_key.stderr, b"");

    member.ok("put config/a 1");
    let with_key = member.run("why config/a");
    assert_eq!((with_key.status.code(), &with_key.stdout), (Some(0), &without_key.stdout));
    assert!(printed(&with_key).contains("`tenure get config/a`"), "{}", printed(&with_key));
}
