//! The permissions that calls of the server's own services need. They are etcd's permissions for
//! the services' keys (docs/reference/key-layout.md), so no second kind of rule exists:
//!
//! - Reading about a lock, election or service needs READ on its keys.
//! - Using it needs WRITE on its keys, and a session of the caller's own.
//! - Acting against other users, and setting policies, needs WRITE and the operator's role, or `root`.

use std::future::Future;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use tenure_proto::internal::{Author, Claims, KeyClaim};
use tenure_proto::job::Record;
use tenure_proto::tenure::v1::history_entry::Kind;
use tenure_recipes::etcd::line;
use tenure_recipes::{ROOT, Root, check};
use tenure_state::auth;
use tonic::Status;

use crate::api::streams::ResponseStream;
use crate::api::{reason, status};
use crate::node::LocalStore;
use crate::retry;

/// Kinds of names. Each is the first segment of its keys.
pub const LOCK: &str = "lock";
pub const ELECTION: &str = "election";
pub const SERVICE: &str = "registry";

/// Returns the permission to read all keys of a lock, election or service.
pub fn to_read(kind: &str, name: &str) -> Claims {
    for_keys(vec![read_claim(ROOT.below(&[kind, bounded(name)]))])
}

/// Returns the permission to write all keys of a lock, election or service.
pub fn to_write(kind: &str, name: &str) -> Claims {
    for_keys(vec![write_claim(ROOT.below(&[kind, bounded(name)]))])
}

/// Returns the permission to write the keys of several locks, elections or services.
pub fn to_write_all<'a>(kind: &str, names: impl IntoIterator<Item = &'a str>) -> Claims {
    for_keys(names.into_iter().flat_map(|name| to_write(kind, name).keys).collect())
}

/// Returns the permissions that `author` needs to acquire or release locks in a session. They are
/// not built for an anonymous caller, who has either all permissions or none.
pub fn to_hold<'a>(author: &Author, locks: impl IntoIterator<Item = &'a str>, session: i64) -> Claims {
    if author.user.is_empty() {
        return Claims::default();
    }
    with_session(to_write_all(LOCK, locks), session)
}

/// Returns the permission to read the keys of all names that start with `prefix`.
pub fn to_list(kind: &str, prefix: &str) -> Claims {
    for_keys(vec![read_claim(ROOT.starting(&[kind], bounded(prefix)))])
}

/// Returns the permissions to read a job's lock and its record.
pub fn to_read_job(name: &str) -> Claims {
    let mut claims = to_read(LOCK, name);
    claims.keys.push(read_claim((Record::key(bounded(name)), String::new())));
    claims
}

/// Returns the permissions to read the past of a name, which are those to read its present.
pub fn to_read_history(kind: Kind, name: &str) -> Claims {
    match kind {
        Kind::Lock => to_read(LOCK, name),
        Kind::Election => to_read(ELECTION, name),
        Kind::Job => to_read_job(name),
        Kind::Service => to_read(SERVICE, name),
        Kind::Unspecified => to_administer(),
    }
}

/// Returns the permissions to read all locks and the records of all jobs.
pub fn to_list_jobs() -> Claims {
    let mut claims = to_list(LOCK, "");
    claims.keys.push(read_claim(Root::at(Record::key("")).below(&[])));
    claims
}

/// Returns the permissions to use a job's lock, and to read and write its record.
pub fn to_run_job(name: &str) -> Claims {
    let record = (Record::key(bounded(name)), String::new());
    let mut claims = to_write(LOCK, name);
    claims.keys.extend([read_claim(record.clone()), write_claim(record)]);
    claims
}

/// Returns the permission for administrative operations, which require the role `root`.
pub fn to_administer() -> Claims {
    Claims { root: true, ..Claims::default() }
}

/// Returns the permission for an operator's action on the names that `involved` claims.
pub fn to_operate(involved: Claims) -> Claims {
    Claims { root: true, or_role: auth::OPERATOR.to_owned(), ..involved }
}

/// Returns the permission to end other users' grants. Only `root` may let a successor skip the wait.
pub fn to_revoke(involved: Claims, skip_delay: bool) -> Claims {
    if skip_delay { to_administer() } else { to_operate(involved) }
}

/// Returns the permission for an operator's action on a host, which involves all services.
pub fn to_operate_host() -> Claims {
    to_operate(for_keys(vec![write_claim(ROOT.starting(&[SERVICE], ""))]))
}

/// Extends the permission for a host to its candidates, which involves all elections.
pub fn to_operate_host_with_elections() -> Claims {
    let mut claims = to_operate_host();
    claims.keys.push(write_claim(ROOT.starting(&[ELECTION], "")));
    claims
}

pub fn to_save_backups() -> Claims {
    Claims { or_role: auth::BACKUP.to_owned(), ..to_administer() }
}

/// Returns the permissions to queue for an etcd lock or election: read and write access to the keys
/// under `name`.
pub fn to_join_queue(name: &[u8]) -> Claims {
    let range = line::keys(name);
    for_keys(vec![read_claim(range.clone()), write_claim(range)])
}

/// Returns the permission to read an election of etcd's Election service.
pub fn to_read_queue(name: &[u8]) -> Claims {
    for_keys(vec![read_claim(line::keys(name))])
}

/// Returns the permission to write a single key.
pub fn to_write_key(key: &Bytes) -> Claims {
    for_keys(vec![KeyClaim { key: key.clone(), range_end: Bytes::new(), write: true }])
}

/// Extends `claims` to also require that the caller may use the lease of `session`.
pub fn with_session(claims: Claims, session: i64) -> Claims {
    Claims { leases: vec![session], ..claims }
}

/// Shortens a name that is too long for any lock, election or service, and that its recipe will
/// refuse. Its keys would take six times its size, before the caller is authorized.
fn bounded(name: &str) -> &str {
    &name[..name.floor_char_boundary(2 * check::NAME_BYTES_MAX)]
}

fn for_keys(keys: Vec<KeyClaim>) -> Claims {
    Claims { keys, ..Claims::default() }
}

fn read_claim<K: Into<Bytes>>((start, end): (K, K)) -> KeyClaim {
    KeyClaim { key: start.into(), range_end: end.into(), write: false }
}

fn write_claim<K: Into<Bytes>>((start, end): (K, K)) -> KeyClaim {
    KeyClaim { key: start.into(), range_end: end.into(), write: true }
}

/// Checks the permissions of an opened store again after a read. A lagging member catches up during
/// the read, and may only then learn of a revoked permission.
pub async fn confirm(store: &LocalStore) -> Result<(), Status> {
    store.check_caller().await.map_err(status::from_error)
}

/// Returns the result of a recipe's read, after [`confirm`].
pub async fn confirmed<T>(
    store: &LocalStore,
    result: Result<T, impl Into<tenure_recipes::Error>>,
) -> Result<T, Status> {
    let response = result.map_err(|error| reason::from_error(error.into()))?;
    confirm(store).await?;
    Ok(response)
}

/// Runs a long-running call, and cancels it with an error if the caller loses the permission.
pub async fn while_permitted<T>(
    store: &LocalStore,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        denied = wait_for_denial(store) => Err(retry::after_start(denied)),
        response = call => response,
    }
}

/// Forwards a stream's responses until the caller loses the permission.
pub fn stream_while_permitted<T: Send + 'static>(
    store: LocalStore,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let denied = Box::pin(async move { wait_for_denial(&store).await });

    // The state becomes `None` after the denial, which ends the stream.
    let state = Some((Box::pin(responses), denied));
    Box::pin(stream::unfold(state, |state| async move {
        let (mut responses, mut denied) = state?;
        tokio::select! {
            biased;
            status = &mut denied => Some((Err(status), None)),
            response = responses.next() => Some((response?, Some((responses, denied)))),
        }
    }))
}

/// Waits until a change of users or roles revokes the permission, and returns the error status.
/// Also returns if the permission is missing from the start, or if checking it fails.
async fn wait_for_denial(store: &LocalStore) -> Status {
    let mut changes = store.auth_changes();
    loop {
        if let Err(error) = confirm(store).await {
            return error;
        }

        if changes.changed().await.is_err() {
            // The member is shutting down. That is not a denial, and the shutdown will end the
            // call.
            return std::future::pending().await;
        }
    }
}
