//! Users, roles and permissions. The calls use the protocol's own messages.

use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::tenure_v1::keys_client::KeysClient;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{LastChangesRequest, LastChangesResponse};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};

use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;

/// Access to users and roles. A change is never repeated if its outcome is unknown: if its response
/// was lost, look at the user or role to see the result.
#[derive(Clone)]
pub struct Users {
    client: Client,
}

macro_rules! calls {
    ($($(#[$doc:meta])* $retry:ident $name:ident($method:ident: $request:ty) -> $response:ty;)*) => {
        impl Users {
            $(
                $(#[$doc])*
                pub async fn $name(&self, request: $request) -> Result<$response, Error> {
                    let send = |channel, request| async move { AuthClient::new(channel).$method(request).await };
                    self.client.call(Retry::$retry, request, send).await
                }
            )*
        }
    };
}

calls! {
    /// Returns whether authentication is on.
    Idempotent status(auth_status: AuthStatusRequest) -> AuthStatusResponse;
    /// Turns authentication on. The user `root` with the role `root` must exist.
    IfNotExecuted enable(auth_enable: AuthEnableRequest) -> AuthEnableResponse;
    IfNotExecuted disable(auth_disable: AuthDisableRequest) -> AuthDisableResponse;
    IfNotExecuted add(user_add: AuthUserAddRequest) -> AuthUserAddResponse;
    /// Returns the roles of a user.
    Idempotent get(user_get: AuthUserGetRequest) -> AuthUserGetResponse;
    Idempotent list(user_list: AuthUserListRequest) -> AuthUserListResponse;
    IfNotExecuted remove(user_delete: AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    /// Changes a password. As in etcd, a user without one still has none: see [`Users::set_password`].
    IfNotExecuted change_password(user_change_password: AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    IfNotExecuted grant_role(user_grant_role: AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    IfNotExecuted revoke_role(user_revoke_role: AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    IfNotExecuted add_role(role_add: AuthRoleAddRequest) -> AuthRoleAddResponse;
    /// Returns the permissions of a role.
    Idempotent role(role_get: AuthRoleGetRequest) -> AuthRoleGetResponse;
    Idempotent roles(role_list: AuthRoleListRequest) -> AuthRoleListResponse;
    IfNotExecuted remove_role(role_delete: AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    /// Grants a permission to a role, replacing any existing permission for the same key range.
    IfNotExecuted grant_permission(role_grant_permission: AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    IfNotExecuted revoke_permission(role_revoke_permission: AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

impl Users {
    pub(crate) fn new(client: Client) -> Users {
        Users { client }
    }

    /// Sets a user's password, even if the user had none and was known only by its certificate. Only
    /// a Tenure server supports the latter.
    pub async fn set_password(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<(), Error> {
        let change = AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        let send = |channel, mut request: Request<_>| async move {
            request.metadata_mut().insert("tenure-add-password", MetadataValue::from_static("true"));
            AuthClient::new(channel).user_change_password(request).await
        };
        // A change of the caller's own password cannot be repeated: the next login would be refused.
        self.client.call(Retry::IfNotExecuted, change, send).await.map(drop)
    }

    /// Returns the newest change of each key in a range and the user who made it. Only a Tenure
    /// server supports this.
    pub async fn last_changes(&self, request: LastChangesRequest) -> Result<LastChangesResponse, Error> {
        let send = |channel, request| async move { KeysClient::new(channel).last_changes(request).await };
        self.client.call(Retry::Idempotent, request, send).await
    }

    /// Returns the name of the authenticated user, or `None` for an anonymous client. Only a Tenure
    /// server supports this.
    pub async fn whoami(&self) -> Result<Option<String>, Error> {
        let send = |channel, request| async move {
            let response = AuthClient::new(channel).auth_status(request).await?;
            let name = response.metadata().get_bin("tenure-user-bin").and_then(|name| name.to_bytes().ok());
            Ok(Response::new(name.map(|name| String::from_utf8_lossy(&name).into_owned())))
        };

        let user = self.client.call(Retry::Idempotent, AuthStatusRequest {}, send).await?;
        if user.is_some() || !self.client.login().has_user() {
            return Ok(user);
        }

        // `AuthStatus` succeeds without a token and so triggers no login. Log in and retry.
        self.client.log_in().await?;
        self.client.call(Retry::Idempotent, AuthStatusRequest {}, send).await
    }
}
