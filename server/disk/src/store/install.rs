//! Replaces the whole store with a leader's snapshot. A new database is filled beside the live one,
//! made durable, and then takes its place in one step, on disk and in all handles.
//!
//! ```text
//!  record(), meta() ──chunks──> thread `store-install` ──sorted tables──> state-0001/   (durable at the end)
//!  seal():    everything is durable; takes as long as the disk needs
//!  switch():  CURRENT = state-0001   (a crash before this leaves the old store, after it the new one)
//!  activate(): handles use the new database, the backlog is dropped, the old database is deleted after its last reader
//! ```
//!
//! Filling has its own thread, because fjall writes tables while their records arrive,
//! borrowing the database, and because the network then need not wait for the disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId};

use super::batch::APPLIED;
use super::database::Database;
use super::engine::Engine;
use super::fjall_error;
use super::memory::Tables;
use super::retire;
use super::shared::{Location, Shared};
use super::thread::StoreThread;
use crate::background;

/// Size of the chunks passed to the thread, and how many may wait.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_MAX: usize = 4;

/// Error from an installation, in one line that says what to do. The store is unchanged.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InstallError(pub String);

/// A store being filled. Records and metadata may be mixed, each in ascending order. Dropping it
/// cleans up. All methods may block for the disk.
pub struct Installer {
    thread: Arc<StoreThread>,
    target: Target,
    last_record_id: Option<RecordId>,
    last_key: Option<Bytes>,
}

enum Target {
    Database(Ingester),
    Memory(Tables),
}

/// A complete, durable store beside the live one. Dropping it cleans up.
pub struct Sealed {
    /// Closed before the installer deletes its files. `None` for tables in memory, which the
    /// installer still owns.
    database: Option<Arc<Engine>>,
    installer: Installer,
    applied: Bytes,
}

/// An installed store that the next start would find, while this process still uses the old one.
#[must_use = "the old store stays in use until this is activated"]
pub struct Switched {
    engine: Arc<Engine>,
    installer: Installer,
    applied: Bytes,
}

impl Installer {
    /// Starts installing a snapshot into a new database. Fails if another install is in progress.
    pub(super) fn begin(thread: Arc<StoreThread>) -> Result<Installer, InstallError> {
        let shared = thread.shared();
        let was_installing = std::mem::replace(&mut shared.state.lock().installing, true);
        if was_installing {
            return Err(InstallError(
                "cannot install a snapshot: another install is in progress; wait for it to finish".into(),
            ));
        }

        // A copy that reclaims space uses the same path. It gives up at its next step.
        drop(shared.reclaiming.lock());

        // Create the installer first, so that dropping it resets `installing` if the start fails.
        // A store in memory keeps this target; one on disk replaces it below.
        let target = Target::Memory(Tables::default());
        let mut installer =
            Installer { thread: Arc::clone(&thread), target, last_record_id: None, last_key: None };
        if let (Location::Directory(directory), Engine::Database(live)) =
            (&shared.location, &*shared.engine())
        {
            let path = directory.next_database_path(live.directory().path());
            installer.target = Target::Database(Ingester::start(path, shared)?);
        }
        Ok(installer)
    }

    /// Adds a record.
    ///
    /// # Errors
    /// `record_id` is not greater than the previous one, or the disk failed.
    pub fn record(&mut self, record_id: RecordId, bytes: Bytes) -> Result<(), InstallError> {
        if self.last_record_id.is_some_and(|last| record_id <= last) {
            return Err(out_of_order("record", format!("{record_id:?}")));
        }
        self.last_record_id = Some(record_id);

        match &mut self.target {
            Target::Database(ingester) => {
                let length = bytes.len();
                ingester.push(Item::Record(record_id, bytes), length)
            }
            Target::Memory(tables) => {
                tables.put_record(record_id, bytes);
                Ok(())
            }
        }
    }

    /// Adds a metadata pair.
    ///
    /// # Errors
    /// `key` is not greater than the previous one or is reserved, or the disk failed.
    pub fn meta(&mut self, key: Bytes, value: Bytes) -> Result<(), InstallError> {
        if key.as_ref() == APPLIED || self.last_key.as_ref().is_some_and(|last| key <= *last) {
            return Err(out_of_order("metadata key", format!("{key:?}")));
        }
        self.last_key = Some(key.clone());

        match &mut self.target {
            Target::Database(ingester) => {
                let length = key.len() + value.len();
                ingester.push(Item::Meta(key, value), length)
            }
            Target::Memory(tables) => {
                tables.put_meta(key, value);
                Ok(())
            }
        }
    }

    /// Makes the new store durable without activating it.
    ///
    /// # Errors
    /// The disk failed.
    pub fn seal(mut self, applied: Bytes) -> Result<Sealed, InstallError> {
        let database = match &mut self.target {
            Target::Database(ingester) => Some(Arc::new(Engine::Database(ingester.seal(applied.clone())?))),
            Target::Memory(_) => None,
        };
        Ok(Sealed { database, installer: self, applied })
    }

    /// Makes the new store durable and activates it: [`Installer::seal`], [`Sealed::switch`] and
    /// [`Switched::activate`] in one.
    pub fn finish(self, applied: Bytes) -> Result<(), InstallError> {
        self.seal(applied)?.switch()?.activate();
        Ok(())
    }
}

impl Sealed {
    /// Replaces the live store with the installed one on disk. Nothing may be written until the
    /// result is activated. Blocks for the fsync of a small file.
    ///
    /// # Errors
    /// The disk failed, so it is unknown which store the next start will find. The store is broken.
    pub fn switch(mut self) -> Result<Switched, InstallError> {
        let shared = Arc::clone(self.installer.thread.shared());
        let old = shared.engine();

        // A database was built by `seal`. A store in memory takes over the tables only now.
        let engine = match (&mut self.installer.target, self.database.take(), &*old) {
            (Target::Database(ingester), Some(engine), Engine::Database(_)) => {
                // Do not delete the new database on drop: even a failed switch may make it live.
                ingester.finished = true;
                engine
            }
            (Target::Memory(tables), None, Engine::Memory(memory)) => {
                tables.put_applied(self.applied.clone());
                let replaced = memory.replace(std::mem::take(tables));
                Arc::new(Engine::Memory(replaced.map_err(|Fatal(text)| InstallError(text))?))
            }
            _ => {
                return Err(InstallError(
                    "cannot finish an install that was started on another store".into(),
                ));
            }
        };

        if let (Location::Directory(directory), Engine::Database(database)) = (&shared.location, &*engine) {
            directory.switch(database.directory().path()).map_err(|error| {
                let Fatal(text) = old.fail(format!("cannot switch to the installed database: {error}"));
                InstallError(text)
            })?;
        }

        Ok(Switched { engine, installer: self.installer, applied: self.applied })
    }
}

impl Switched {
    /// Makes readers and writers use the installed store. Reads in progress continue on the old one.
    /// Does not wait for the disk.
    pub fn activate(self) {
        let shared = self.installer.thread.shared();
        let old = shared.engine();

        activate(shared, self.engine, self.applied);
        retire::start(shared, old);
    }
}

impl Drop for Installer {
    fn drop(&mut self) {
        // Drop the target and its unfinished files first, because the next install reuses the path.
        self.target = Target::Memory(Tables::default());
        self.thread.shared().state.lock().installing = false;
    }
}

/// Fills a new database on its own thread.
struct Ingester {
    path: PathBuf,
    chunk: Vec<Item>,
    chunk_bytes: usize,
    /// Both are `None` after the thread has ended.
    sender: Option<SyncSender<Message>>,
    thread: Option<JoinHandle<Result<Option<Database>, InstallError>>>,
    finished: bool,
}

enum Item {
    Record(RecordId, Bytes),
    Meta(Bytes, Bytes),
}

enum Message {
    Items(Vec<Item>),
    /// The last message.
    End {
        applied: Bytes,
    },
}

impl Ingester {
    /// Starts the thread that creates a database at `path` and writes the queued chunks to it.
    fn start(path: PathBuf, shared: &Shared) -> Result<Ingester, InstallError> {
        let (sender, receiver) = sync_channel(CHUNKS_MAX);
        let options = shared.options.clone();
        let database_path = path.clone();
        let work = move || {
            let database =
                Database::create(&database_path, &options).map_err(install_error("create the database"))?;
            ingest(database, &receiver)
        };

        let thread = background::start("store-install", work).map_err(|error| {
            InstallError(format!("cannot start the install thread: {error}; free memory and retry"))
        })?;

        Ok(Ingester {
            path,
            chunk: Vec::new(),
            chunk_bytes: 0,
            sender: Some(sender),
            thread: Some(thread),
            finished: false,
        })
    }

    /// Buffers an item of size `bytes`, and sends the buffer to the install thread when it is full.
    fn push(&mut self, item: Item, bytes: usize) -> Result<(), InstallError> {
        self.chunk.push(item);
        self.chunk_bytes += bytes + size_of::<Item>();
        if self.chunk_bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    /// Sends the remaining items, waits until the new database is durable, and returns it.
    fn seal(&mut self, applied: Bytes) -> Result<Database, InstallError> {
        self.flush()?;
        self.send(Message::End { applied })?;
        self.sender = None;

        let Some(database) = self.join()? else {
            return Err(InstallError("the install thread exited early; retry the install".into()));
        };
        Ok(database)
    }

    fn flush(&mut self) -> Result<(), InstallError> {
        self.chunk_bytes = 0;
        let chunk = std::mem::take(&mut self.chunk);
        self.send(Message::Items(chunk))
    }

    /// Passes a message to the install thread, blocking while its queue is full. If the thread has
    /// exited, returns its error.
    fn send(&mut self, message: Message) -> Result<(), InstallError> {
        if let Some(sender) = &self.sender
            && sender.send(message).is_ok()
        {
            return Ok(());
        }

        // The thread has exited early. Joining it returns its error.
        self.sender = None;
        self.join()?;
        Err(InstallError("the install has already failed; start a new one".into()))
    }

    /// Waits for the thread. Returns `None` if it was joined before or the install was aborted.
    fn join(&mut self) -> Result<Option<Database>, InstallError> {
        let Some(thread) = self.thread.take() else { return Ok(None) };
        thread
            .join()
            .unwrap_or_else(|_| Err(InstallError("the install thread panicked; retry the install".into())))
    }
}

impl Drop for Ingester {
    fn drop(&mut self) {
        // Closing the channel makes the thread exit.
        self.sender = None;
        drop(self.join());
        if !self.finished {
            // If this fails, the next opening of the store deletes the files.
            drop(std::fs::remove_dir_all(&self.path));
        }
    }
}

/// Switches all readers and writers to `engine`. Pending writes are discarded, and callers that
/// wait for those writes are woken as if the writes had been committed.
fn activate(shared: &Shared, engine: Arc<Engine>, applied: Bytes) {
    let mut state = shared.state.lock();
    debug_assert!(state.installing);
    let old = std::mem::replace(&mut state.engine, engine);
    let dropped = std::mem::take(&mut state.backlog);
    state.committed = state.written;
    state.applied = Some(applied.clone());
    state.applied_committed = Some(applied);

    shared.notify_waiters(&mut state);
    shared.wake_thread(&mut state);

    // Free the old engine and backlog outside the lock.
    drop(state);
    drop((old, dropped));
}

/// Writes the received records and metadata as sorted tables, bypassing the journal. Returns the
/// sealed database, or `None` if the sender was dropped before [`Message::End`].
fn ingest(database: Database, messages: &Receiver<Message>) -> Result<Option<Database>, InstallError> {
    let (records, meta) = database.keyspaces();
    let mut record_tables = records.start_ingestion().map_err(install_error("create the record tables"))?;
    let mut meta_tables = meta.start_ingestion().map_err(install_error("create the metadata tables"))?;

    loop {
        match messages.recv() {
            // The install was abandoned.
            Err(_) => return Ok(None),
            Ok(Message::Items(items)) => {
                for item in items {
                    let written = match item {
                        Item::Record(record_id, bytes) => record_tables.write(record_id.encode(), bytes),
                        Item::Meta(key, value) => meta_tables.write(key, value),
                    };
                    written.map_err(install_error("write a table"))?;
                }
            }
            Ok(Message::End { applied }) => {
                record_tables.finish().map_err(install_error("finish the record tables"))?;
                meta_tables.finish().map_err(install_error("finish the metadata tables"))?;
                database.seal(applied).map_err(|Fatal(text)| InstallError(text))?;
                return Ok(Some(database));
            }
        }
    }
}

fn install_error(attempt: &'static str) -> impl Fn(fjall::Error) -> InstallError {
    move |error| {
        let cause = fjall_error::describe(&error);
        InstallError(format!(
            "snapshot install failed: cannot {attempt}: {cause}; check the disk and its free space"
        ))
    }
}

fn out_of_order(kind: &str, key: String) -> InstallError {
    InstallError(format!("snapshot install failed: {kind} {key} is out of order; fetch the snapshot again"))
}
