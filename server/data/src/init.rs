//! Builds the state with which `tenure init` founds a cluster. It has the form of a backup of no
//! cluster, so that a founding follows the rules of a recovery.

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message;
use tenure_disk::Files;
use tenure_disk::store::{Memory, Store, StoreOptions};
use tenure_proto::etcdserverpb::AuthUserGrantRoleRequest;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{
    Applied, AuthChange, AuthEnable, BackupHead, Command, LevelRaise, StoredSeed, UserAdd,
};
use tenure_state::auth::ROOT;
use tenure_state::{Effort, Execution, Fatal, Machine, Position, level};

use crate::apply::Batch;
use crate::data_dir::{DataDir, read_message};
use crate::{load, recovery};

/// The first users, each with its role.
pub type Users = BTreeMap<String, String>;

/// Returns a backup without keys. Unless `users` is empty, it must include `root`, and authentication
/// is enabled. The users have no passwords.
pub fn empty_backup(users: &Users) -> Result<Vec<u8>, Fatal> {
    let store = Store::in_memory(&Memory::default(), StoreOptions::default());
    let mut machine = Machine::new(0);

    let mut batch = Batch::new(&mut machine, &store, 0);
    for operation in enable_authentication(users) {
        let command = Command { operation: Some(operation), ..Command::default() };
        let mut execution = Execution::new(Position { term: 1, index: 1 }, command);
        while !batch.step(&mut execution, &mut { Effort::STEP })? {}

        let result = batch.finish(execution).result;
        result.map_err(|refusal| Fatal(format!("cannot create the users: {refusal:?}")))?;
    }
    batch.write(Applied::default())?;
    store.sync()?;

    let head = BackupHead { applied: Some(load::applied(&store)?), ..BackupHead::default() };
    let mut backup = Vec::new();
    tenure_disk::backup::write(&store.snapshot()?, &head.encode_to_vec(), |chunk| {
        backup.extend_from_slice(&chunk);
        true
    })?;
    Ok(backup)
}

/// Returns the users of the seed in `path`, if `tenure init` has written it and no member has
/// used it. Returns `None` for any other directory, and for one that is locked or unreadable.
pub fn unused_seed(path: &Path) -> Option<Users> {
    // An unused seed still has this file, because a member removes it before it serves.
    read_message::<StoredSeed>(path, recovery::SEED).ok()?.filter(|seed| seed.is_initial)?;

    let data_dir = DataDir::open(&Files, path).ok()?;
    let store = Store::open(&data_dir.state_dir(), StoreOptions::default()).ok()?;
    let machine = load::machine(&store, 0).ok()?;
    let auth = machine.auth();
    auth.users().map(|name| Some((name.to_owned(), auth.user(name)?.roles.first()?.clone()))).collect()
}

fn enable_authentication(users: &Users) -> Vec<Operation> {
    if users.is_empty() {
        return Vec::new();
    }

    let mut changes = Vec::new();
    for (name, role) in users {
        changes.push(Change::UserAdd(UserAdd {
            name: name.clone(),
            no_password: true,
            ..UserAdd::default()
        }));
        changes
            .push(Change::UserGrantRole(AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() }));
    }
    // The first login draws the key that signs tokens, so equal flags give equal seeds.
    changes.push(Change::Enable(AuthEnable::default()));

    let level = if users.values().all(|role| role == ROOT) { level::AUTH } else { level::BUILT_IN_ROLES };
    let raise = Operation::LevelRaise(LevelRaise { level, ..LevelRaise::default() });
    let changes =
        changes.into_iter().map(|change| Operation::AuthChange(AuthChange { change: Some(change) }));
    std::iter::once(raise).chain(changes).collect()
}
