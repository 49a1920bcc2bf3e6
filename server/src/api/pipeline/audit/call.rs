//! Collects the facts about one call, decides whether it is logged, and writes its entries.
//!
//! Clients sometimes send a password as the name, so an unknown user is logged as `(unknown user)`.
//! Successes of HTTP Basic authentication are logged once a minute per user and IP address.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tenure_proto::internal::Author;
use tenure_state::auth::BY_CERTIFICATE;
use tenure_state::{Access, LeaseId, LeaseOwner};
use tonic::{Code, Status};

use super::Audit;
use super::request::{Recording, Rendered};
use crate::api::pipeline::authentication::is_denial;
use crate::config::AuditedCalls;
use crate::methods::{Audit as Class, Method, Rpc};
use crate::process::logging::AuditLog;
use crate::transport::Caller;

/// Maximum length of a claimed user name in an entry, in characters.
const NAME_LENGTH_MAX: usize = 256;
/// Replaces a name that could contain a password.
const WITHHELD_NAME: &str = "(unknown user)";

/// One call on a member with an audit log. A client stream has it in its extensions.
pub struct AuditedCall {
    pub(super) audit: Arc<Audit>,
    method: &'static Method,
    address: Option<SocketAddr>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    caller: Caller,
    /// The user whose password came with the call, until that password is accepted.
    claimed_user: Option<String>,
    request: Recording,
    concerns_other_user: bool,
}

/// Logs a change of users that a member makes at its start because of `flag`. `method` is the
/// method of the Auth service that has the same effect.
pub fn log_startup_change(log: &AuditLog, member: &str, flag: &str, method: &str) {
    log.write(json!({
        "member": member,
        "user": null,
        "known_by": flag,
        "address": null,
        "method": format!("etcdserverpb.Auth/{method}"),
        "request": { "name": tenure_state::auth::ROOT },
        "code": "Ok",
    }));
}

impl AuditedCall {
    pub(super) fn new(
        audit: Arc<Audit>,
        method: &'static Method,
        address: Option<SocketAddr>,
    ) -> AuditedCall {
        let request = Recording::new(audit.descriptors.get_message_by_name(method.rpc.signature().input));
        AuditedCall { audit, method, address, state: Mutex::new(State { request, ..State::default() }) }
    }

    /// Notes that the call carries a password for this user, which is not verified yet.
    pub fn set_password_user(&self, name: &str) {
        self.state.lock().claimed_user = Some(name.chars().take(NAME_LENGTH_MAX).collect());
    }

    /// Notes the authenticated caller. Logs a login if the call carried a password.
    pub fn set_caller(&self, caller: &Caller) {
        let mut state = self.state.lock();
        state.caller = caller.clone();
        let Some(name) = state.claimed_user.take() else { return };
        drop(state);

        // Such a client logs in with every request, so repetitions are left out for a while.
        let login = (name.clone(), self.address.map(|address| address.ip()));
        if self.audit.recent_logins.entry(login).or_insert(()).is_fresh() {
            let request = Rendered { json: json!({ "name": name }), is_truncated: false };
            self.write(Rpc::Authenticate, request, &Status::ok(""));
        }
    }

    /// Records a request that has arrived without gRPC's prefix.
    pub fn record_message(&self, message: &[u8]) {
        let uncompressed = [0];
        for part in [&uncompressed[..], &(message.len() as u32).to_be_bytes(), message] {
            self.record(part);
        }
    }

    /// Records the next bytes of the request body, before the handler sees them. Once a request
    /// that acts on a session is complete, also notes whether the session may belong to another
    /// user.
    pub fn record(&self, data: &[u8]) {
        let mut state = self.state.lock();
        let was_complete = state.request.is_complete();
        state.request.push(data);

        // The owner must be looked up now, because the call may remove the session.
        if matches!(self.method.audit, Class::Session | Class::Acquisition)
            && !was_complete
            && state.request.is_complete()
            && let Caller::User(author) = &state.caller
        {
            let leases = named_leases(&state.request.render().json);
            state.concerns_other_user = self.may_belong_to_other_user(author, &leases);
        }
    }

    /// Returns false if the session that a call acts on is certainly that of its author.
    fn may_belong_to_other_user(&self, author: &Author, leases: &[i64]) -> bool {
        let machine = self.audit.view.machine();
        if leases.is_empty() {
            // The call names a fencing token or an instance. Of these calls, log those of the role
            // `root`, which alone may use the token of another user.
            return self.method.audit == Class::Session && machine.access(Some(author)) == Ok(Access::Full);
        }

        leases.iter().any(|id| {
            let owner = machine.leases().get(LeaseId(*id)).map(|lease| &lease.owner);
            !matches!(owner, Some(LeaseOwner::User(name)) if **name == *author.user)
        })
    }

    /// Returns whether the call is logged whatever its result and `--audit-log-calls` are.
    fn is_administrative(&self) -> bool {
        self.method.audit == Class::Admin || self.state.lock().concerns_other_user
    }

    /// Returns whether the call runs to its end if its caller leaves, so that its result is logged.
    pub(super) fn outlives_caller(&self) -> bool {
        self.method.audit != Class::Acquisition && self.is_administrative()
    }

    /// Logs the call if `--audit-log-calls` selects it. Failed logins, denials and administrative
    /// calls are always logged.
    pub(super) fn log_result(&self, status: &Status) {
        let is_selected = match self.audit.calls {
            AuditedCalls::None => false,
            AuditedCalls::Writes => self.method.audit != Class::Read,
            AuditedCalls::All => true,
        };
        // `set_caller` clears the claimed user once its password is verified.
        let is_failed_login = self.state.lock().claimed_user.is_some();

        if is_selected || is_failed_login || is_denial(status) || self.is_administrative() {
            let request = self.state.lock().request.render();
            self.write(self.method.rpc, request, status);
        }
    }

    /// Logs an error within a stream if it is a denial. Without `request`, logs the stream's first
    /// message, unless more have followed, because any of them may have been denied.
    pub fn log_stream_denial(&self, request: impl FnOnce() -> Option<Json>, status: &Status) {
        if !is_denial(status) {
            return;
        }

        let request = match (request(), &self.state.lock().request) {
            (Some(json), _) => Rendered { json, is_truncated: false },
            (None, recording) if recording.has_more() => Rendered::default(),
            (None, recording) => recording.render(),
        };
        self.write(self.method.rpc, request, status);
    }

    /// Returns the name of a login as it may be logged. Clients send `NAME:PASSWORD`, or the password
    /// alone, as the name by mistake.
    fn loggable_name(&self, name: &str) -> Json {
        let is_known = self.audit.view.machine().auth().user(name).is_some();
        json!(if is_known { name } else { WITHHELD_NAME })
    }

    /// Appends one entry to the audit log.
    fn write(&self, rpc: Rpc, mut request: Rendered, status: &Status) {
        let user_field = match rpc {
            Rpc::Authenticate => Some("name"),
            // A deleted user is unknown too, and its name must stay in the log.
            _ if status.code() == Code::Ok => None,
            Rpc::AuthUserChangePassword
            | Rpc::AuthUserDelete
            | Rpc::AuthUserGet
            | Rpc::AuthUserRevokeRole => Some("name"),
            Rpc::AuthUserGrantRole => Some("user"),
            _ => None,
        };
        if let Some(name) = user_field.and_then(|field| request.json.get_mut(field)) {
            *name = self.loggable_name(name.as_str().unwrap_or_default());
        }

        let state = self.state.lock();
        let (user, known_by) = match &state.caller {
            Caller::User(author) if author.auth_revision == BY_CERTIFICATE => {
                (Some(&author.user), "certificate")
            }
            Caller::User(author) => (Some(&author.user), "login"),
            Caller::InvalidToken => (None, "invalid token"),
            Caller::Anonymous => (None, "nothing"),
        };

        let mut entry = json!({
            "member": self.audit.member,
            "user": user,
            "known_by": known_by,
            "address": self.address.map(|address| address.to_string()),
            "method": rpc.signature().path.trim_start_matches('/'),
            "request": request.json,
            "code": format!("{:?}", status.code()),
        });
        if let Some(name) = &state.claimed_user {
            entry["claimed_user"] = self.loggable_name(name);
        }
        if request.is_truncated {
            entry["request_truncated"] = json!(true);
        }
        if !status.message().is_empty() {
            entry["message"] = json!(status.message());
        }

        self.audit.log.write(entry);
    }
}

/// Returns the leases that a request of [`Class::Session`] or [`Class::Acquisition`] names.
fn named_leases(request: &Json) -> Vec<i64> {
    let fields = ["/ID", "/lease", "/session", "/session_id", "/leader/lease", "/registration/session"];
    let in_fields = fields.iter().filter_map(|field| request.pointer(field)?.as_i64());

    // The key of an etcd lock or election ends with its lease, in hexadecimal.
    let in_keys = ["/key", "/leader/key"].iter().filter_map(|field| {
        i64::from_str_radix(request.pointer(field)?.as_str()?.rsplit('/').next()?, 16).ok()
    });
    in_fields.chain(in_keys).collect()
}
