//! Tells the console who its user is and what it may do, from this member's state.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tenure_proto::etcdserverpb::AuthStatusRequest;
use tenure_proto::internal::Author;
use tenure_state::auth::OPERATOR;
use tenure_state::{Access, AuthRefusal, Machine};
use tonic::codegen::http::request::Parts;

use crate::api::lacks_credentials;
use crate::gateway::{Shared, call};
use crate::methods::{Method, Rpc};

/// Time for the verification of a token, which can need a quorum.
const PATIENCE: Duration = Duration::from_secs(1);
const LOGIN_ENDED: &str =
    "Your login has ended: it has expired, the password has changed, or the user was removed.";

/// Returns `user`, with `permissions` and `operator` if it is limited; or `refusal` if it must log in.
/// Returns `None` if this member cannot tell now.
pub async fn describe(shared: &Shared, head: &Parts) -> Option<Value> {
    let method = Method::of(Rpc::AuthStatus);
    let identify =
        shared.api.call(method, call::local_head(head), &AuthStatusRequest {}, |author| async { Ok(author) });

    match tokio::time::timeout(PATIENCE, identify).await.ok()? {
        Ok(author) => Some(describe_author(&shared.sampler.view.machine(), &author)),
        Err(status) => lacks_credentials(&status).then(|| json!({ "refusal": LOGIN_ENDED })),
    }
}

fn describe_author(machine: &Machine, author: &Author) -> Value {
    match machine.access(Some(author)) {
        Ok(Access::Full) => json!({ "user": author.user }),
        Ok(access @ Access::Limited { name, auth, .. }) => {
            let roles = auth.user(name).into_iter().flat_map(|user| &user.roles);
            let permissions = roles.filter_map(|role| auth.role(role)).flat_map(|role| role.permissions());
            let permissions = permissions.map(|permission| {
                json!({
                    "permType": permission.perm_type().as_str_name(),
                    "key": STANDARD.encode(&permission.key),
                    "range_end": STANDARD.encode(&permission.range_end),
                })
            });
            let is_operator = access.has_built_in_role(OPERATOR);
            json!({ "user": name, "permissions": permissions.collect::<Value>(), "operator": is_operator })
        }
        Ok(Access::Anonymous) => json!({ "refusal": "Authentication is enabled." }),
        Err(AuthRefusal::InvalidToken) => json!({ "refusal": LOGIN_ENDED }),
        Err(_) => {
            json!({ "refusal": format!("The client certificate names {}, which is not a user.", author.user) })
        }
    }
}
