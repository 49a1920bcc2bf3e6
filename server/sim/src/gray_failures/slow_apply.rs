//! Tests renewals while apply is behind, as it is during a large entry, and large entries themselves.

use std::sync::mpsc;

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_state::{LeaseId, Response};

use super::{put, simulate};
use crate::cluster::Cluster;
use crate::member::MemberHandles;

/// Runs a call on a member. Returns `None` if it has not ended after 300 simulated milliseconds.
fn call<F>(cluster: &mut Cluster, member: usize, call: impl FnOnce(MemberHandles) -> F) -> Option<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let (respond, response) = mpsc::sync_channel(1);
    let call = call(cluster.members[member].handles().unwrap());
    cluster.spawn(member, |_| async move { drop(respond.send(call.await)) }).unwrap();

    cluster.advance(300);
    response.try_recv().ok()
}

fn grant(cluster: &mut Cluster, member: usize, ttl_s: i64) -> LeaseId {
    call(cluster, member, |handles| async move { handles.leases.grant(None, 0, ttl_s).await.unwrap().0 })
        .unwrap()
}

fn renew(cluster: &mut Cluster, member: usize, lease: LeaseId) -> Option<i64> {
    call(cluster, member, |handles| async move { handles.leases.renew_waiting(&[lease]).await.unwrap()[0] })
}

/// Returns true if the member is ready in time to build the session's report.
fn can_report(cluster: &mut Cluster, member: usize, session: LeaseId, known_revision: i64) -> bool {
    let report = |handles: MemberHandles| async move {
        handles.store.for_reports(&[session], known_revision).await.is_ok()
    };
    call(cluster, member, report) == Some(true)
}

fn write(cluster: &mut Cluster, member: usize, operation: Operation) -> tenured::node::Written {
    let command = Command { operation: Some(operation), ..Command::default() };
    call(cluster, member, |handles| async move { handles.writer.write(command).await.unwrap() }).unwrap()
}

/// Returns one transaction that puts all the keys.
fn puts(keys: impl IntoIterator<Item = String>, lease: i64) -> Operation {
    let put =
        |key: String| Request::RequestPut(PutRequest { key: key.into(), lease, ..PutRequest::default() });
    let success = keys.into_iter().map(|key| RequestOp { request: Some(put(key)) }).collect();
    Operation::Txn(TxnRequest { success, ..TxnRequest::default() })
}

#[test]
fn renewals_and_reports_continue_while_no_member_applies() {
    simulate(|cluster, members @ [leader, ..]| {
        let checkpointed = grant(cluster, leader, 10);
        cluster.advance(5_500);
        let lease = grant(cluster, leader, 3);
        let views = members.map(|member| cluster.members[member].handles().unwrap().view);
        assert!(views[0].machine().leases().get(checkpointed).unwrap().logged_remaining_s() < 10);

        let _paused = views.each_ref().map(|view| view.try_pause().unwrap());
        let unapplied = cluster.send(leader, put());
        for member in members.repeat(2) {
            assert_eq!(renew(cluster, member, lease), Some(3));
            assert_eq!(renew(cluster, member, checkpointed), Some(10));
            assert!(can_report(cluster, member, lease, 1));
        }
        assert!(unapplied.try_recv().is_err());
    });
}

#[test]
fn lagging_leader_respects_unapplied_grants_and_revokes() {
    simulate(|cluster, [leader, follower, _]| {
        let revoked = grant(cluster, leader, 30);
        let view = cluster.members[leader].handles().unwrap().view;
        let paused = view.try_pause().unwrap();

        let granted = grant(cluster, follower, 30);
        call(cluster, follower, |handles| async move { handles.leases.revoke(None, revoked).await.unwrap() })
            .unwrap();
        assert_eq!(renew(cluster, follower, revoked), None);
        assert_eq!(renew(cluster, follower, granted), None);

        drop(paused);
        assert_eq!(renew(cluster, follower, revoked), Some(0));
        assert_eq!(renew(cluster, follower, granted), Some(30));
    });
}

#[test]
fn lagging_member_returns_no_stale_session_report() {
    simulate(|cluster, [leader, follower, _]| {
        let notified = grant(cluster, leader, 30);
        let other = grant(cluster, leader, 30);
        let view = cluster.members[follower].handles().unwrap().view;
        let paused = view.try_pause().unwrap();

        let revision = write(cluster, leader, puts(["/_tenure/notice/a".into()], notified.0)).revision.0;

        // An unaffected session gets a report, if its client knows only an applied revision.
        let applied_revision = 1;
        let no_known_revision = 0;
        assert!(can_report(cluster, follower, other, applied_revision));
        assert!(!can_report(cluster, follower, other, no_known_revision));
        assert!(!can_report(cluster, follower, other, revision));

        // A session with a notice that is not applied yet must wait.
        assert!(!can_report(cluster, follower, notified, applied_revision));

        drop(paused);
        assert!(can_report(cluster, follower, notified, revision));
    });
}

#[test]
fn large_delete_returns_prev_kvs_after_compaction() {
    simulate(|cluster, [leader, follower, _]| {
        write(cluster, follower, puts((0..3_000).map(|number| format!("a{number}")), 0));
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
        let written = write(cluster, follower, Operation::DeleteRange(delete));
        let compaction = CompactionRequest { revision: written.revision.0, physical: false };
        write(cluster, leader, Operation::Compact(compaction));

        assert!(written.deferred.is_some());
        let read = call(cluster, follower, |handles| async move {
            handles.reader.complete(None, written).await.unwrap()
        });
        let Response::DeleteRange(response) = read.unwrap().response else { panic!("wrong response type") };
        assert_eq!((response.deleted, response.prev_kvs.len()), (3_000, 3_000));
    });
}
