//! The storage behind the store: a database on disk or, for simulations, tables in memory. Forwards
//! each call to one of them.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId};

use super::batch::Batch;
use super::database::{Database, FrozenDatabase};
use super::memory::{InMemory, Tables};
use super::resident::assert_may_wait;

pub(super) enum Engine {
    Database(Database),
    Memory(InMemory),
}

impl Engine {
    /// Returns the committed record with this id.
    pub fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        assert_may_wait();
        match self {
            Engine::Database(database) => database.record(record_id),
            Engine::Memory(memory) => memory.record(record_id),
        }
    }

    /// Commits the batches atomically: after a crash all or none are present.
    pub fn commit(&self, batches: &[Arc<Batch>]) -> Result<(), Fatal> {
        match self {
            Engine::Database(database) => database.commit(batches),
            Engine::Memory(memory) => memory.commit(batches),
        }
    }

    /// Makes everything committed survive a power cut.
    pub fn persist(&self) -> Result<(), Fatal> {
        match self {
            Engine::Database(database) => database.persist(),
            Engine::Memory(memory) => memory.persist(),
        }
    }

    pub fn freeze(&self) -> Frozen {
        match self {
            Engine::Database(database) => Frozen::Database(database.freeze()),
            Engine::Memory(memory) => Frozen::Memory(memory.freeze()),
        }
    }

    pub fn applied_in(&self, frozen: &Frozen) -> Result<Option<Bytes>, Fatal> {
        assert_may_wait();
        match frozen {
            Frozen::Database(frozen) => {
                frozen.applied().map_err(|error| self.fail_with_error("read the applied position", &error))
            }
            Frozen::Memory(tables) => Ok(tables.applied()),
        }
    }

    pub fn applied(&self) -> Result<Option<Bytes>, Fatal> {
        self.applied_in(&self.freeze())
    }

    pub fn health(&self) -> Result<(), Fatal> {
        match self {
            Engine::Database(database) => database.health(),
            Engine::Memory(memory) => memory.health(),
        }
    }

    pub fn size_on_disk(&self) -> u64 {
        assert_may_wait();
        match self {
            Engine::Database(database) => database.size_on_disk(),
            Engine::Memory(_) => 0,
        }
    }

    /// Like [`Engine::fail`], for the attempted operation and fjall's error.
    pub fn fail_with_error(&self, attempt: &str, error: &fjall::Error) -> Fatal {
        match self {
            Engine::Database(database) => database.fail_with_error(attempt, error),
            Engine::Memory(_) => self.fail(format!("cannot {attempt}: {error}")),
        }
    }

    /// Returns the fatal error for `reason`. A database on disk also fails all later calls.
    pub fn fail(&self, reason: String) -> Fatal {
        match self {
            Engine::Database(database) => database.fail(reason),
            Engine::Memory(_) => Fatal(format!("in-memory store: {reason}")),
        }
    }
}

/// The committed data at one moment. Later commits do not change it.
#[derive(Clone)]
pub(super) enum Frozen {
    Database(FrozenDatabase),
    Memory(Arc<Tables>),
}

impl Frozen {
    /// Returns the records with their encoded ids.
    pub fn records(&self, from: RecordId, to: RecordId) -> Iter {
        assert_may_wait();
        match self {
            Frozen::Database(frozen) => Iter::Database(frozen.records(from, to)),
            Frozen::Memory(tables) => Iter::Memory(tables.records(from, to).into_iter()),
        }
    }

    pub fn meta(&self, prefix: &[u8]) -> Iter {
        assert_may_wait();
        match self {
            Frozen::Database(frozen) => Iter::Database(frozen.meta(prefix)),
            Frozen::Memory(tables) => Iter::Memory(tables.meta(prefix).into_iter()),
        }
    }
}

/// Keys and values in order.
pub(super) enum Iter {
    Database(fjall::Iter),
    Memory(vec::IntoIter<(Bytes, Bytes)>),
}

impl Iterator for Iter {
    type Item = fjall::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        assert_may_wait();
        match self {
            Iter::Database(iter) => {
                let pair = iter.next()?.into_inner();
                Some(pair.map(|(key, value)| (key.into(), value.into())))
            }
            Iter::Memory(pairs) => pairs.next().map(Ok),
        }
    }
}
