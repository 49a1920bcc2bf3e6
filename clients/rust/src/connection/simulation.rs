//! Lets the project's simulator replace the machine on which the library runs. This is not part of
//! the API.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

type Connect = dyn Fn(SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send + Sync;

/// A simulated process. Its clock is that of its runtime.
pub struct Process {
    pub host: String,
    pub pid: u32,
    pub started: Instant,
    pub next_rank_seq: AtomicI64,
    pub connect: Box<Connect>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// Makes the library run as `process` on this thread, until the next call.
pub fn enter(process: Arc<Process>) {
    CURRENT.set(Some(process));
}

/// Returns `None` outside a simulation.
pub(crate) fn current() -> Option<Arc<Process>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}
