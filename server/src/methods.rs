//! The rules of each method of the client port. This file defines the columns, and `table` has one
//! row per method. `api/pipeline.rs` applies a row, by whichever entrance the call has arrived.

mod table;

use prost_reflect::DescriptorPool;
pub use tenure_grpc::Rpc;

pub use table::{V2_DELETE, V2_READ, V2_WRITE};

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// The RPC under whose name the metrics and the audit log record a call.
    pub rpc: Rpc,
    pub access: Access,
    pub audit: Audit,
    /// `None` if the handler keeps its own steps short, so that it need not run as a job.
    pub lane: Option<Lane>,
    pub request: Request,
    pub response: Response,
    pub served_by: ServedBy,
    pub while_waiting: WhileWaiting,
}

impl Method {
    pub fn of(rpc: Rpc) -> &'static Method {
        &table::ROWS[rpc as usize]
    }

    /// Returns the method at a gRPC path, or at a path of the JSON gateway.
    pub fn at(path: &str) -> Option<&'static Method> {
        Rpc::from_path(path).or_else(|| Rpc::from_http_path(path)).map(Method::of)
    }

    /// Returns whether a call's duration shows the server's speed.
    pub fn is_prompt(&self) -> bool {
        self.rpc.signature().is_unary() && self.request != Request::Queued
    }
}

/// Decodes the descriptors of all messages, which takes milliseconds.
pub fn descriptors() -> DescriptorPool {
    DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid")
}

/// The callers that a method accepts while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Anyone,
    User,
    Root,
    /// The role for backups, or `root`.
    Backup,
    /// The operator's role or `root`, with a description of the names that an operator must be allowed to
    /// write. The handler presents those.
    Operator(&'static str),
    /// A permission that depends on the request, with its description for the manual. The handler
    /// has to present it to the `ClientStore`.
    Permission(&'static str),
}

/// The calls that the audit log records besides denials and those of `--audit-log-calls`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// Logins and administrative changes, which are always logged.
    Admin,
    /// Writes that are always logged if they concern another user's session.
    Session,
    /// Writes that are always logged if they name another user's session. They may wait for long,
    /// so they end with their caller.
    Acquisition,
    Write,
    Read,
}

/// A queue of large jobs. Jobs wait only for those of their own lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Bulk,
    /// Renewals, and calls that end or pass on a grant.
    Urgent,
    /// Reads that collect much in memory. Only a few are in progress.
    Listing,
}

/// A request's use of the request budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// It counts until its response starts.
    Ordinary,
    /// It may also use the reserve, so that a flood of other requests ends no lease.
    Renewal,
    /// It may wait for a grant, so its handler gets the charge and drops it before that.
    Queued,
}

/// The enforcement of `--max-response-bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The pipeline checks each message.
    Checked,
    /// The handler reserves the message's size in the response budget, which checks it.
    Budgeted,
    /// Any size is sent. Watches and snapshots are encoded as the client reads, and refusing the
    /// report of a renewal would cost the session all its grants.
    Unlimited,
}

/// The members that serve a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedBy {
    Voters,
    /// Learners too, if the range request is serializable.
    Replicas,
    /// Voters and learners.
    Members,
    /// Every member, even without a leader if the call's metadata requires one.
    Always,
}

/// The fate of a call while its member does not serve clients yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhileWaiting {
    Held,
    Served,
}
