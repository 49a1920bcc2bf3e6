//! The audit log: user, address, request and result of calls. It always records denied calls,
//! logins, and administrative changes of users, members, policies, locks and sessions.
//!
//! A change can take effect after its caller has left. An administrative call then runs to its end
//! in a task of its own, and is logged with its result. Any other audited call is cancelled as
//! usual, and logged as such.
//!
//! | file      | content                                              |
//! |-----------|------------------------------------------------------|
//! | `call`    | the facts about one call, and its entries            |
//! | `request` | the call's first message, without secrets            |

mod call;
mod request;

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use moka::sync::Cache;
use prost_reflect::DescriptorPool;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

pub use self::call::{AuditedCall, log_startup_change};
use crate::config::{AuditedCalls, Config};
use crate::methods::{self, Method};
use crate::node::{Node, View};
use crate::process::logging::AuditLog;
use crate::retry::ErrorKind;

/// Maximum number of calls that run on without their callers, and the time that each gets.
const DETACHED_CALLS_MAX: usize = 1_024;
const DETACHED_CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which further HTTP Basic logins of a user from the same IP address are not logged.
const LOGIN_INTERVAL: Duration = Duration::from_mins(1);
const RECENT_LOGINS_MAX: u64 = 10_000;

pub struct Audit {
    log: AuditLog,
    member: String,
    calls: AuditedCalls,
    view: Arc<View>,
    descriptors: DescriptorPool,
    recent_logins: Cache<(String, Option<IpAddr>), ()>,
    detached_calls: Arc<Semaphore>,
}

impl Audit {
    pub fn new(config: &Config, log: AuditLog, node: &Node) -> Arc<Audit> {
        Arc::new(Audit {
            log,
            member: config.name.clone(),
            calls: config.auth.audited,
            view: node.view.clone(),
            descriptors: methods::descriptors(),
            recent_logins: Cache::builder()
                .max_capacity(RECENT_LOGINS_MAX)
                .time_to_live(LOGIN_INTERVAL)
                .build(),
            detached_calls: Arc::new(Semaphore::new(DETACHED_CALLS_MAX)),
        })
    }

    /// Begins the record of a call.
    pub fn start(self: &Arc<Self>, method: &'static Method, address: Option<SocketAddr>) -> Arc<AuditedCall> {
        Arc::new(AuditedCall::new(self.clone(), method, address))
    }
}

impl AuditedCall {
    /// Runs the call, and logs its result or its cancellation.
    pub fn watch<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> AuditedFuture<T> {
        AuditedFuture {
            pending: Some(PendingCall { response: Box::pin(call), call: self.clone(), is_logged: false }),
        }
    }
}

/// Moves an unfinished administrative call into a task if its caller leaves.
pub struct AuditedFuture<T: Send + 'static> {
    pending: Option<PendingCall<T>>,
}

impl<T: Send + 'static> Future for AuditedFuture<T> {
    type Output = Result<T, Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(self.pending.as_mut().expect("only a drop takes the call")).poll(context)
    }
}

impl<T: Send + 'static> Drop for AuditedFuture<T> {
    fn drop(&mut self) {
        // A cancelled administrative call may still take effect, so finish it in a task to log its
        // result. There may be no runtime during shutdown. A call that is not detached logs its
        // cancellation.
        if let Some(pending) = self.pending.take()
            && !pending.is_logged
            && pending.call.outlives_caller()
            && let Ok(runtime) = Handle::try_current()
            && let Ok(permit) = pending.call.audit.detached_calls.clone().try_acquire_owned()
        {
            runtime.spawn(async move {
                let _ = tokio::time::timeout(DETACHED_CALL_TIMEOUT, pending).await;
                drop(permit);
            });
        }
    }
}

/// A call that is logged when its response starts, or else when it is dropped.
struct PendingCall<T> {
    response: BoxFuture<'static, Result<T, Status>>,
    call: Arc<AuditedCall>,
    is_logged: bool,
}

impl<T: Send + 'static> Future for PendingCall<T> {
    type Output = Result<T, Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.response.as_mut().poll(context));
        self.is_logged = true;
        self.call.log_result(result.as_ref().err().unwrap_or(&Status::ok("")));
        Poll::Ready(result)
    }
}

impl<T> Drop for PendingCall<T> {
    fn drop(&mut self) {
        if !self.is_logged {
            self.call.log_result(&ErrorKind::Interrupted.status(
                Code::Cancelled,
                "the call ended before its result was known; a change may have taken effect",
            ));
        }
    }
}
