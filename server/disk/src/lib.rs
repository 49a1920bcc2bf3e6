//! Durable storage of one member: the Raft log (`wal`), on an interface to the file system
//! (`disk`), and the state that it leads to (`store`).
//!
//! This code decides whether an acknowledged write survives. It is a separate crate so that it
//! changes rarely and can be tested down to the byte on a simulated disk (`fake`). It knows nothing
//! of consensus or the network.

pub mod background;
pub mod backup;
pub mod disk;
#[cfg(feature = "fake")]
pub mod fake;
pub mod store;
pub mod usage;
pub mod wal;

pub use disk::{DirLock, Disk, DiskFile, Files};
#[cfg(feature = "fake")]
pub use fake::{FakeDisk, Loss};
