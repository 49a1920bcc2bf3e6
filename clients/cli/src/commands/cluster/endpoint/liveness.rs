//! Requests a member's page `/livez`, which needs neither a quorum nor a login.

use std::error::Error;
use std::future::poll_fn;

use http_body_util::{BodyExt, Limited};
use tenure_grpc::root_cause;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

use crate::connection::{Endpoints, plain_endpoint};
use crate::failure::Failure;

const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Fails unless the member at `address` is alive. The address may also be `unix://PATH`, for which
/// the TLS flags do not apply.
pub async fn check(endpoints: &Endpoints, address: &str) -> Result<(), Failure> {
    let endpoint = if address.starts_with("unix://") {
        plain_endpoint(address)?
    } else {
        endpoints.endpoint(address)?
    };
    let unreachable = |error: &dyn Error| Failure::unreachable(root_cause(error));

    let channel = endpoint.connect().await.map_err(|error| unreachable(&error))?;
    match request_page(channel).await.map_err(|error| unreachable(&*error))? {
        None => Ok(()),
        Some(reason) => Err(Failure::failed(reason)),
    }
}

/// Returns the reason why the member is not alive, if there is one.
async fn request_page(mut channel: Channel) -> Result<Option<String>, Box<dyn Error + Send + Sync>> {
    poll_fn(|context| channel.poll_ready(context)).await?;
    let (head, body) = channel.call(Request::get("/livez").body(Body::empty())?).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();

    // A gRPC server, such as the peer port, responds to every path with status 200.
    let page = String::from_utf8_lossy(&body);
    if head.status.is_success() && page.starts_with("ok") {
        return Ok(None);
    }

    let failed: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
    Ok(Some(if failed.is_empty() {
        format!("unexpected response to GET /livez ({}); use a member's client URL", head.status)
    } else {
        failed.join("; ")
    }))
}
