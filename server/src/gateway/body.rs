//! Reads the body of a unary HTTP request within the request budget.

use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::EXPECT;
use tonic::codegen::http::request::Parts;

use crate::budget::Charge;
use crate::methods;

/// Number of bytes, and silence, after which the rest of a refused body is not read.
const DROPPED_BYTES_MAX: usize = 64 << 20;
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The reason why a body was not read.
pub enum Unread {
    TooLarge,
    /// The budget is exhausted, or the connection has failed.
    Failed(Status),
}

/// Reads a body of at most `bytes_max` bytes. A refused body is drained, because many clients read
/// the response only after sending everything. A client that sends `Expect` is refused immediately.
pub async fn read(head: &Parts, mut body: Body, bytes_max: usize) -> Result<Bytes, Unread> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bytes_max && head.headers.contains_key(EXPECT) {
        return Err(Unread::TooLarge);
    }

    let charge = Charge::new(methods::Method::at(head.uri.path()));
    let result = if announced > bytes_max {
        Err(Unread::TooLarge)
    } else {
        collect(&mut body, charge, bytes_max).await
    };
    let mut dropped_bytes = 0;
    while result.is_err()
        && dropped_bytes <= DROPPED_BYTES_MAX
        && let Ok(Some(Ok(frame))) = timeout(SILENCE_MAX, body.frame()).await
    {
        dropped_bytes += frame.data_ref().map_or(0, Bytes::len);
    }
    result
}

async fn collect(body: &mut Body, mut charge: Charge, bytes_max: usize) -> Result<Bytes, Unread> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(Unread::Failed)?.into_data().unwrap_or_default();
        let length = bytes.len() + data.len();
        if length > bytes_max {
            return Err(Unread::TooLarge);
        }

        charge.raise(length).map_err(|exhausted| Unread::Failed(exhausted.into()))?;
        bytes.extend_from_slice(&data);
    }

    charge.complete();
    Ok(charge.attach(bytes))
}
