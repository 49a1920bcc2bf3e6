//! Environment of the recipes' tests: [`store::Store`], a whole server in memory that implements
//! `Primitives` and injects faults on request, and [`tasks::Tasks`], which runs clients step by
//! step, so that a test decides which one continues and when. It uses no threads, clock or random
//! numbers.
//!
//! ```ignore
//! let store = Store::default();
//! let mut tasks = Tasks::default();
//! let waiter = tasks.start(wait_for_lock(store.clone()));
//! tasks.settle();                              // runs all clients until each one waits
//! assert_eq!(waiter.result(), None);
//! store.on_txn(0, Fault::ReplyLost);           // the next txn is performed, but its caller gets `Unknown`
//! store.advance(10_000);                       // milliseconds; leases that expire meanwhile are removed
//! tasks.settle();
//! ```

pub mod explore;
pub mod store;
pub mod tasks;

pub use store::{Fault, Store};
pub use tasks::{TaskHandle, Tasks, run};
