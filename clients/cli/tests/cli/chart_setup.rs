//! Tests the subcommand with which the Helm chart applies its users and adds a member.

use crate::fixture::single::Single;

fn setup(users: &str) -> String {
    format!("chart-setup --users '{users}'")
}

/// Runs an internal subcommand, which must come before the flags.
fn run(member: &Single, line: &str) -> (bool, String) {
    let words = shell_words::split(&format!("{line} --endpoints {}", member.address())).unwrap();
    let output = crate::fixture::tenure(&words.iter().map(String::as_str).collect::<Vec<_>>());
    (output.status.success(), crate::fixture::single::printed(&output))
}

fn apply(member: &Single, users: &str) {
    let (is_success, text) = run(member, &setup(users));
    assert!(is_success, "{text}");
}

#[test]
fn users_follow_the_values() {
    let member = Single::start(&[]);
    apply(&member, r#"{"app": ["keys a --read", "keys a", "keys b/"], "gone": []}"#);
    assert_eq!(access(&member, "app"), ["readwrite", "readwrite"]);
    assert!(member.ok("user ls").contains("gone"));

    member.ok("grant app keys by-hand");
    apply(&member, r#"{"app": ["keys a --read"]}"#);
    assert_eq!(access(&member, "app"), ["read"]);
    assert!(member.ok("user show app").contains("by-hand"));
    assert!(!member.ok("user ls").contains("gone") && !member.ok("role ls").contains("gone"));
}

/// Returns the access levels of the chart's grants to `user`.
fn access(member: &Single, user: &str) -> Vec<String> {
    let shown = member.ok(&format!("role show chart:{user} -o json"));
    let permissions: Vec<serde_json::Value> = serde_json::from_str(&shown).unwrap();
    permissions.iter().map(|permission| permission["permission"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn users_that_were_made_by_hand_stay_unchanged() {
    let member = Single::start(&[]);
    apply(&member, r#"{"again": []}"#);
    for line in [
        "user add mine --no-password",
        "user remove again",
        "user add again --no-password",
        "grant again lock a",
    ] {
        member.ok(line);
    }
    let shown = || [member.ok("user show mine"), member.ok("user show again")];
    let before = shown();

    let (is_success, text) = run(&member, &setup(r#"{"again": [], "mine": ["lock a"], "other": []}"#));
    assert!(!is_success && text.contains("stay unchanged: again, mine;"), "{text}");
    assert!(member.ok("user ls").contains("other"));

    apply(&member, "{}");
    assert_eq!(shown(), before);
}

#[test]
fn interrupted_addition_of_a_user_is_completed() {
    let member = Single::start(&[]);
    member.ok("role add chart:app");
    member.ok("user add app --no-password");

    apply(&member, r#"{"app": ["keys wanted"]}"#);
    assert!(member.ok("user show app").contains("wanted"));
}

#[test]
fn member_is_added_once() {
    let member = Single::start(&[]);
    let url = format!("http://127.0.0.1:{}", crate::fixture::free_ports(1));
    for is_first in [true, false] {
        let (is_success, text) = run(&member, &format!("{} --member new={url}", setup("{}")));
        assert!(is_success && text.contains("added member new") == is_first, "{text}");
    }
    assert_eq!(member.ok("member ls").matches(&url).count(), 1);
}

#[test]
fn only_members_beyond_the_last_pod_are_removed() {
    let member = Single::start(&["--max-learners=3"]);
    for host in ["db-0.own", "db-1.own", "db-1.other"] {
        member.ok(&format!("member add any --learner --peer-urls http://{host}.localhost:1"));
    }

    let (is_success, text) =
        run(&member, &format!("{} --member db-0=http://db-0.own.localhost:1", setup("{}")));
    let listed = member.ok("member ls");
    assert!(is_success, "{text}");
    assert_eq!(
        ["db-0.own", "db-1.own", "db-1.other"].map(|host| listed.contains(host)),
        [true, false, true],
        "{listed}"
    );
}
