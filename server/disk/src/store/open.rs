//! Opens the store and classifies the errors.

use std::path::Path;
use std::sync::Arc;

use super::database::Database;
use super::directory::Directory;
use super::engine::Engine;
use super::fjall_error;
use super::memory::{InMemory, Memory};
use super::open_error::{OpenError, is_damage};
use super::options::StoreOptions;
use super::shared::{Location, Shared};

/// Locks `dir` and opens its live database, or creates the first one.
pub(super) fn open(dir: &Path, options: StoreOptions) -> Result<Shared, OpenError> {
    let directory = Directory::open(dir)?;
    let live = directory.recover_live_path()?;
    let path = match &live {
        Some(path) => path.clone(),
        None => directory.begin_first_database()?,
    };

    let open = if live.is_some() { Database::open } else { Database::create };
    let database = open(&path, &options).map_err(|error| classify(&path, error))?;
    if live.is_none() {
        // A new database becomes the live one only after it was created completely.
        directory.switch(&path).map_err(|error| OpenError::Io {
            attempt: "switch to",
            path: path.clone(),
            error,
        })?;
        directory.mark_finished(&path)?;
    }

    let engine = Engine::Database(database);
    let applied =
        engine.applied().map_err(|fatal| OpenError::Rebuildable { path: path.clone(), cause: fatal.0 })?;
    Ok(Shared::new(Location::Directory(directory), Arc::new(engine), applied, options))
}

pub(super) fn in_memory(memory: &Memory, options: StoreOptions) -> Shared {
    let tables = InMemory::open(memory);
    let applied = tables.freeze().applied();
    Shared::new(Location::Memory, Arc::new(Engine::Memory(tables)), applied, options)
}

/// Converts a fjall error to an [`OpenError`]. Missing, truncated or unexpected files are reported
/// as damage, not as I/O errors.
pub(super) fn classify(path: &Path, error: fjall::Error) -> OpenError {
    let path = path.to_owned();
    match error {
        fjall::Error::Locked => OpenError::Locked { path },
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) if !is_damage(&error) => {
            OpenError::Io { attempt: "open the store", path, error }
        }
        error => OpenError::Rebuildable { path, cause: fjall_error::describe(&error) },
    }
}
