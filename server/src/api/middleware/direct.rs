//! The entrance for unary calls that are not HTTP requests: those of the multiplexer. It has no rules
//! of its own. It calls those of each layer, in the order in which an HTTP request passes them.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::audit::{AuditLayer, AuditedCall};
use super::authentication::AuthenticationLayer;
use super::limited::{self, LimitedLayer};
use super::measured::MeasuredLayer;
use super::offloaded;
use super::preconditions::Preconditions;
use crate::budget::Charge;
use crate::runtime::offload::Job;
use crate::transport::{self, Caller, ConnectionInfo};

/// The encoded response of a call, or its error.
pub type Outcome = Result<Bytes, Status>;

/// A method of the services `S`.
pub struct Method<S> {
    pub path: &'static str,
    /// Decodes a request, and runs it for the caller.
    pub handle: fn(Arc<S>, Caller, Bytes) -> BoxFuture<'static, Outcome>,
}

/// The metadata and connection of a call. Consecutive calls usually share them.
pub struct Head {
    pub metadata: HeaderMap,
    pub connection: Arc<ConnectionInfo>,
    /// Covers the metadata.
    pub _charge: Option<Arc<Charge>>,
}

pub struct Call<S> {
    pub method: Method<S>,
    pub head: Arc<Head>,
    pub message: Bytes,
}

/// The layers that both entrances share.
pub struct Layers {
    pub measured: MeasuredLayer,
    pub audit: AuditLayer,
    pub authentication: AuthenticationLayer,
    pub limited: LimitedLayer,
}

/// The services `S` behind the rules of all layers.
pub struct Direct<S> {
    pub layers: Layers,
    pub preconditions: Preconditions,
    pub services: Arc<S>,
}

impl<S: Send + Sync + 'static> Direct<S> {
    /// Runs a call. Dropping the future cancels it like a unary call.
    pub async fn run(self: Arc<Self>, call: Call<S>) -> Outcome {
        let measurement = self.layers.measured.start(call.method.path);
        let deadline = transport::CallDeadline::of(&call.head.metadata);

        let outcome = match self.layers.audit.start(call.method.path, call.head.connection.address) {
            None => deadline.limit(std::pin::pin!(self.admit_and_handle(call, None))).await,
            Some(audit) => {
                deadline.limit(audit.clone().watch(self.admit_and_handle(call, Some(audit)))).await
            }
        };

        if let Some(measurement) = measurement {
            measurement.end(outcome.as_ref().err().map_or(Code::Ok, |status| status.code()) as i32);
        }
        outcome
    }

    async fn admit_and_handle(self: Arc<Self>, call: Call<S>, audit: Option<Arc<AuditedCall>>) -> Outcome {
        let Call { method: Method { path, handle }, head, message } = call;
        let Layers { authentication, limited, .. } = &self.layers;

        // The message has arrived already, so it is charged before anything can wait.
        let mut charge = Charge::new(path);
        charge.raise(message.len())?;
        charge.complete();

        // The audit log shows a refused request too, and needs the caller to classify any other.
        let caller = authentication.admit(path, &head.metadata, &head.connection, audit.as_deref()).await;
        if let Some(audit) = &audit {
            audit.record_message(&message);
        }
        let caller = caller?;

        self.preconditions.admit(path, &head.metadata).map_err(limited::shorten_status)?;
        limited.requests.check(path, &message).await?;

        let handler = handle(self.services.clone(), caller, message);
        let outcome = Job::new(offloaded::lane(path), handler.into_stream()).next().await;
        let response = outcome.expect("a future has one output").map_err(limited::shorten_status)?;
        limited.check_response(path, response.len())?;
        Ok(response)
    }
}
