//! The limits of messages and errors, which hold for every method. docs/reference/limits.md has the rules.

mod elements;

use prost_reflect::DescriptorPool;
use tenure_state::Refusal;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use crate::api::{reason, status};
use crate::budget::{Budget, FREE_BYTES};
use crate::methods::{self, Method, Response};
use crate::retry::{self, ErrorKind};
use crate::runtime::on_demand::OnDemand;
use elements::Fault;

/// Allowance on top of `--max-request-bytes` before a message is refused unread; etcd's value.
const MESSAGE_OVERHEAD: usize = 512 << 10;
/// Number of list elements that every message may have, besides the lists of one transaction. The
/// longest list of another request has 10,000.
const ELEMENTS_FREE: usize = 10_240;
/// A message may have one more element for this many of its bytes. A decoded element takes up to
/// 150 bytes, however short its encoding is.
const BYTES_PER_ELEMENT: usize = 64;
/// Maximum size of an error's metadata in bytes. gRPC libraries replace an error above 8 KiB with
/// one of their own, or close the connection.
const ERROR_BYTES_MAX: usize = 7 << 10;
/// Bytes that are kept of each end of a longer error's text. The remedy is often at its end.
const KEPT_BYTES: usize = 400;

pub struct MessageLimits {
    /// Size of the largest message that is read.
    pub message_bytes_max: usize,
    elements_free: usize,
    budget: Budget,
    descriptors: OnDemand<DescriptorPool>,
}

impl MessageLimits {
    pub fn new(request_bytes_max: usize, txn_operations_max: usize, budget: Budget) -> MessageLimits {
        MessageLimits {
            message_bytes_max: request_bytes_max + MESSAGE_OVERHEAD,
            // A transaction has three lists.
            elements_free: txn_operations_max.saturating_mul(3).saturating_add(ELEMENTS_FREE),
            budget,
            descriptors: OnDemand::new(methods::descriptors),
        }
    }

    /// Refuses a message that would take memory out of proportion to its size when it is decoded.
    pub async fn check_request(&self, method: &Method, message: &[u8]) -> Result<(), Status> {
        if message.len() <= FREE_BYTES {
            return Ok(());
        }
        // Reflection has no descriptors here, and no lists in its requests.
        let descriptors = Box::pin(self.descriptors.get()).await;
        let Some(input) = descriptors.get_message_by_name(method.rpc.signature().input) else {
            return Ok(());
        };

        let elements_max = self.elements_free.saturating_add(message.len() / BYTES_PER_ELEMENT);
        elements::check(message, &input, elements_max).map_err(|fault| match fault {
            Fault::Malformed => ErrorKind::Refused
                .status(Code::Internal, "failed to decode Protobuf message: invalid encoding or nesting"),
            Fault::TooMany(field) if field.parent_message().name() == "TxnRequest" => {
                status::from_refusal(&Refusal::TooManyOperations)
            }
            Fault::TooMany(field) => reason::invalid(format!(
                "tenure: the request has too many list elements, at `{}`; send fewer",
                field.name()
            )),
        })
    }

    /// Refuses a response message of more than `--max-response-bytes`.
    pub fn check_response(&self, method: &Method, bytes: usize) -> Result<(), Status> {
        match method.response {
            Response::Checked => self.budget.check(bytes).map_err(|error| retry::after_start(error.into())),
            Response::Budgeted | Response::Unlimited => Ok(()),
        }
    }
}

/// Shortens an error that would exceed [`ERROR_BYTES_MAX`] in headers. Keeps its code and reason.
pub fn shorten(status: Status) -> Status {
    let mut headers = HeaderMap::new();
    // This fails only for invalid metadata, and the hints are valid.
    let _ = status.add_header(&mut headers);
    let length = |name| headers.get(name).map_or(0, |value| value.len());
    if length(Status::GRPC_MESSAGE) + length(Status::GRPC_STATUS_DETAILS) <= ERROR_BYTES_MAX {
        return status;
    }

    let mut text = status.message().to_owned();
    if text.len() > 2 * KEPT_BYTES {
        let middle = text.floor_char_boundary(KEPT_BYTES)..text.ceil_char_boundary(text.len() - KEPT_BYTES);
        text.replace_range(middle, "...");
    }
    reason::with_text(&status, text, KEPT_BYTES)
}
