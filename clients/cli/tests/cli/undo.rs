//! Tests `tenure undo`.

use std::io::Read;
use std::process::{Command, Stdio};

use serde_json::Value;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::*;

use crate::fixture::single::{Single, printed};
use crate::fixture::{Client, bytes};

/// Returns the revision that a `put` or `del` printed.
fn revision_of(member: &Single, line: &str) -> i64 {
    let text = printed(&member.run(line));
    let (_, rest) = text.split_once("at revision ").expect(&text);
    rest.split([';', '\n']).next().unwrap().parse().unwrap()
}

/// Writes all pairs in one transaction, and returns its revision.
async fn put_all(client: &mut Client, pairs: impl IntoIterator<Item = (String, String)>) -> i64 {
    let put = |(key, value): (String, String)| {
        let put = PutRequest { key: bytes(&key), value: bytes(&value), ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let txn = TxnRequest { success: pairs.into_iter().map(put).collect(), ..TxnRequest::default() };
    client.kv.txn(txn).await.unwrap().into_inner().header.unwrap().revision
}

#[test]
fn undo_previews_then_reverts_a_put_and_can_be_undone() {
    let member = Single::start(&[]);
    let created = revision_of(&member, "put other 1");
    member.ok("put colour blue");
    let overwritten = revision_of(&member, "put colour red");

    let preview = member.ok(&format!("undo {overwritten}"));
    assert!(preview.contains("restore  colour  blue") && preview.contains("add --yes"), "{preview}");
    assert_eq!(member.ok("get colour"), "red\n");

    let reverted = revision_of(&member, &format!("undo {overwritten} --yes"));
    assert_eq!(member.ok("get colour"), "blue\n");
    assert!(member.ok(&format!("undo {overwritten} --yes")).contains("already reverted"));
    member.ok(&format!("undo {reverted} --yes"));
    assert_eq!(member.ok("get colour"), "red\n");

    let report: Value = serde_json::from_str(&member.ok(&format!("undo {created} --yes -o json"))).unwrap();
    assert_eq!(report["keys"][0]["action"], "delete");
    assert!(member.err("get other").1.contains("key other not found"));
}

#[tokio::test]
async fn undo_restores_a_large_prefix_within_the_limits_of_the_server() {
    for (flags, batches, batch_keys) in [(&[][..], 33, 128), (&["--max-txn-ops=10"], 5, 10)] {
        let member = Single::start(flags);
        let mut client = member.client();
        for batch in 0..batches {
            let pairs = (0..batch_keys).map(|number| (format!("app/{batch}/{number}"), format!("{number}")));
            put_all(&mut client, pairs).await;
        }
        for number in 0..3 {
            client.put(&format!("app/large/{number}"), &"x".repeat(700_000), 0).await;
        }
        let contents = async |client: &mut Client| -> Vec<_> {
            client.get_all().await.kvs.into_iter().map(|pair| (pair.key, pair.value)).collect()
        };
        let before = contents(&mut client).await;

        let deleted = revision_of(&member, "del '' --prefix");
        member.ok(&format!("undo {deleted} --prefix app/1/ --yes"));
        assert_eq!(contents(&mut client).await.len(), batch_keys);

        assert!(member.ok(&format!("undo {deleted} --yes")).contains("transactions"));
        assert!(contents(&mut client).await == before, "the restored keys differ");
    }
}

#[tokio::test]
async fn undo_leaves_later_changes_leased_keys_and_projected_keys_alone() {
    let member = Single::start(&[]);
    let mut client = member.client();
    client.lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    client.put("app/leader", "old", 7).await;
    for key in ["plain", "rewritten", "removed-again", "web/1"] {
        client.put(&format!("app/{key}"), "old", 0).await;
    }
    member.ok("project web --grpc app/web");

    let deleted = revision_of(&member, "del app/ --prefix");
    client.put("app/rewritten", "new", 0).await;
    client.put("app/removed-again", "new", 0).await;
    client.delete("app/removed-again").await;

    let output = member.run(&format!("undo {deleted} --yes"));
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    for reason in ["had a lease", "projection", "changed since", "deleted since", "4 keys were not reverted"]
    {
        assert!(text.contains(reason), "{reason}: {text}");
    }

    let remaining =
        client.kv.range(RangeRequest { key: bytes("app/"), range_end: bytes("app0"), ..Default::default() });
    let remaining: Vec<_> =
        remaining.await.unwrap().into_inner().kvs.into_iter().map(|pair| (pair.key, pair.value)).collect();
    assert_eq!(remaining, [(bytes("app/plain"), bytes("old")), (bytes("app/rewritten"), bytes("new"))]);
}

#[tokio::test]
async fn undo_does_not_overwrite_a_concurrent_write() {
    let member = Single::start(&[]);
    let mut client = member.client();
    let key = |number: usize| format!("{number:03}/{}", "k".repeat(2000));
    put_all(&mut client, (0..128).map(|number| (key(number), "old".to_owned()))).await;
    let deleted = revision_of(&member, "del '' --prefix").to_string();

    // The plan exceeds the capacity of a pipe, so the command blocks between planning and writing.
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["undo", &deleted, "--yes", "--endpoints", &member.address()]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    client.put(&key(77), "new", 0).await;

    let output = child.wait_with_output().unwrap();
    assert!(!output.status.success() && printed(&output).contains("changed concurrently"));
    let values: Vec<_> = client.get_all().await.kvs.into_iter().map(|pair| pair.value).collect();
    assert_eq!(values, (0..128).map(|number| if number == 77 { "new" } else { "old" }).collect::<Vec<_>>());
}

#[test]
fn undo_by_a_limited_user_covers_only_its_keys() {
    let member = Single::start(&[]);
    for line in [
        "put app/a 1",
        "put shared/b 2",
        "put secret/c 3",
        "user add root:of-root --role root",
        "user add app:of-app --role app:readwrite:app/ --role view:read:shared/",
    ] {
        member.ok(line);
    }
    let deleted = revision_of(&member, "del '' --prefix");
    member.ok("auth enable");

    let output = member.run(&format!("undo {deleted} --yes --user app:of-app"));
    let text = printed(&output);
    assert!(!output.status.success() && text.contains("no permission") && !text.contains("secret"), "{text}");
    assert_eq!(member.ok("get app/a --user app:of-app"), "1\n");
    assert!(member.err("get shared/b --user root:of-root").1.contains("key shared/b not found"));

    let (_, stderr) = member.err(&format!("undo {deleted} --prefix secret/ --user app:of-app"));
    assert!(stderr.contains("permission denied"), "{stderr}");
    assert!(member.err(&format!("undo {deleted}")).1.contains("authentication"));
}

#[test]
fn undo_rejects_revisions_that_it_cannot_revert() {
    let member = Single::start(&[]);
    member.ok("put a 1");
    let deleted = revision_of(&member, "del a");
    assert!(member.ok("get a --author").contains(&format!("deleted  {deleted}")));
    assert_eq!(printed(&member.run("del a")), "0 removed\n");

    assert_eq!(member.err("undo 1").0, 2);
    assert!(member.err(&format!("undo {}", deleted + 1)).1.contains("does not exist yet"));
    assert!(member.err(&format!("undo {deleted} --prefix b")).1.contains("changed no keys"));
    assert!(member.err(&format!("undo {deleted} --prefix /_tenure/")).1.contains("cannot be reverted"));

    member.ok(&format!("compact {deleted}"));
    assert!(member.err(&format!("undo {deleted} --yes")).1.contains("compacted"));
    assert!(member.err("get a").1.contains("key a not found"));
}
