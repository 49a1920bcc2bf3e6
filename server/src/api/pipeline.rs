//! The one way from an entrance to a handler. It applies the method's row of the table in
//! `methods.rs`, in this order:
//!
//! | module           | step                                                                 |
//! |------------------|----------------------------------------------------------------------|
//! | `authentication` | identifies the caller, and checks the method's access                |
//! | `preconditions`  | rejects calls for another cluster, on a learner, or without a leader |
//! | `limits`         | rejects a request that would take too much memory to decode          |
//!
//! The handler then runs in its lane. The metrics, the deadline and the `audit` log cover all steps.

pub mod audit;
pub mod authentication;
pub mod limits;
pub mod preconditions;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use crate::budget::{Charge, Client};
use crate::methods::{self, Method};
use crate::metrics::{Grpc, Measurement, Origin};
use crate::retry;
use crate::runtime::offload::Job;
use crate::transport::{CallDeadline, Caller, ConnectionInfo};
use audit::{Audit, AuditedCall};
use authentication::Authenticator;
use limits::MessageLimits;
use preconditions::Preconditions;

/// Maximum time for which a refusal waits for its request, which the audit log is to show.
const REFUSED_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A call in the form of its entrance.
pub trait Call: Send + 'static {
    type Response: Send + 'static;

    fn metadata(&self) -> &HeaderMap;

    fn connection(&self) -> &ConnectionInfo;

    /// Waits for the whole request, and shows it to the audit log. Returns its message and the
    /// charge for that. Both are empty for a client stream, whose handler reads the messages.
    fn receive(
        &mut self,
        audit: Option<&Arc<AuditedCall>>,
    ) -> impl Future<Output = Result<(Bytes, Charge), Status>> + Send;

    fn handle(
        self,
        admitted: Admitted,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send + 'static;

    /// Lets the work that a response still needs continue where its handler's job has run.
    fn continue_job<S: Stream + Send>(response: Self::Response, _job: &Job<S>) -> Self::Response {
        response
    }
}

/// The pipeline's results for a handler.
pub struct Admitted {
    pub caller: Caller,
    /// The charge of a request that is [`methods::Request::Queued`].
    pub charge: Option<Charge>,
}

/// A response that has started, with the records that its remainder has to complete.
pub struct Started<R> {
    pub response: R,
    /// `None` unless the response is a stream.
    pub measurement: Option<Measurement>,
    pub audit: Option<Arc<AuditedCall>>,
}

pub struct Pipeline {
    pub metrics: Arc<Grpc>,
    /// `None` without an audit log.
    pub audit: Option<Arc<Audit>>,
    pub authenticator: Authenticator,
    pub preconditions: Preconditions,
    pub limits: MessageLimits,
}

impl Pipeline {
    /// Runs a call until its response starts. Dropping the future cancels the call.
    pub async fn run<C: Call>(
        self: &Arc<Self>,
        method: &'static Method,
        call: C,
    ) -> Result<Started<C::Response>, Status> {
        let measurement = self.metrics.start(method.rpc, call.connection().address);
        let origin = &measurement.origin;
        let deadline = CallDeadline::of(call.metadata());
        let audit = self.audit.as_ref().map(|audit| audit.start(method, call.connection().address));

        let result = match &audit {
            None => deadline.limit(pin!(self.serve(method, call, origin, None))).await,
            Some(audit) => {
                // An audited call may outlive its caller, so it owns all that it needs.
                let owned = (self.clone(), origin.clone(), audit.clone());
                let served =
                    audit.watch(async move { owned.0.serve(method, call, &owned.1, Some(&owned.2)).await });
                deadline.limit(served).await
            }
        };

        if let Some(status) = result.as_ref().err().filter(|status| retry::is_of_limit(status)) {
            self.metrics.callers.warn_of_limit(origin, &status.message());
        }
        if result.is_ok() && method.rpc.signature().server_streaming {
            return Ok(Started { response: result?, measurement: Some(measurement), audit });
        }
        measurement.end(result.as_ref().err().map_or(Code::Ok, |status| status.code()));
        Ok(Started { response: result?, measurement: None, audit })
    }

    async fn serve<C: Call>(
        &self,
        method: &'static Method,
        mut call: C,
        origin: &Origin,
        audit: Option<&Arc<AuditedCall>>,
    ) -> Result<C::Response, Status> {
        let caller = self.authenticator.admit(method, call.metadata(), call.connection(), audit).await;
        if caller.is_err() && audit.is_some() {
            // After a timeout, the entry has the part that has arrived.
            let _ = Box::pin(tokio::time::timeout(REFUSED_REQUEST_TIMEOUT, call.receive(audit))).await;
        }
        let mut admitted = Admitted { caller: caller?, charge: None };
        if let Caller::User(author) = &admitted.caller {
            origin.set_user(author);
        }

        let (message, charge) = call.receive(audit).await?;
        charge.complete();
        self.preconditions.check(method, call.metadata(), &message).map_err(limits::shorten)?;
        self.limits.check_request(method, &message).await?;
        origin.set_request(message);
        self.metrics.callers.count(origin);

        // The charge covers the decoded request, which the handler holds until it responds.
        if method.request == methods::Request::Queued {
            admitted.charge = Some(charge);
        }
        let Some(lane) = method.lane else { return call.handle(admitted).await.map_err(limits::shorten) };

        let mut job = Job::new(lane, Box::pin(Client::current().scope(call.handle(admitted))).into_stream());
        let response = job.next().await.expect("a future has one output").map_err(limits::shorten)?;
        Ok(C::continue_job(response, &job))
    }
}
