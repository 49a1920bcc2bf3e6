//! etcd's Auth service: users, roles and logins. The checks and their order are in the replicated
//! state (`tenure_state::auth`).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tenure_grpc::etcdserverpb::auth_server::Auth;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{AuthChange, AuthEnable, Author, Command, PasswordChange, UserAdd};
use tenure_state::AuthRefusal;
use tenure_state::auth::BUILT_IN_ROLES;
use tenure_state::level;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::pipeline::authentication::login::{Credentials, password_status};
use crate::api::status;
use crate::credentials::{SignError, new_signing_key};
use crate::node::{Authorizer, View, Writer};
use crate::problems::Problems;
use crate::raft::Unavailable;
use crate::retry::ErrorKind;
use crate::transport::RequestOrigin;

/// Metadata of the status response with the caller's name.
const USER_METADATA: &str = "tenure-user-bin";
/// Metadata of a password change that is to apply even to a user without a password. Otherwise, as
/// in etcd, the call succeeds and such a user still has none.
const ADD_PASSWORD_METADATA: &str = "tenure-add-password";

pub struct AuthService {
    pub headers: Headers,
    pub view: std::sync::Arc<View>,
    pub writer: Writer,
    pub authorizer: Authorizer,
    pub credentials: Credentials,
    pub problems: std::sync::Arc<Problems>,
}

/// Returns the permission reported for the role `root`: read and write access to all keys.
fn root_permission() -> tenure_proto::authpb::Permission {
    tenure_proto::authpb::Permission {
        perm_type: tenure_proto::authpb::permission::Type::Readwrite.into(),
        key: Bytes::new(),
        range_end: Bytes::from_static(&[0]),
    }
}

impl AuthService {
    /// Proposes a change to the auth state. `author` is `None` if the server initiates the change.
    async fn write(&self, author: Option<Author>, change: Change) -> Result<Option<ResponseHeader>, Status> {
        // Refuse a long name here, because apply would do so only after it has reached the log.
        tenure_state::auth::check_name_length(&change).map_err(status::denied)?;

        let operation = Some(Operation::AuthChange(AuthChange { change: Some(change) }));
        let command = Command { author, operation, ..Command::default() };
        let written = self.writer.write(command).await.map_err(status::from_error)?;
        Ok(Some(self.headers.at(written.revision)))
    }

    /// Proposes a change on behalf of the request's caller.
    async fn write_as_caller<T>(
        &self,
        request: Request<T>,
        to_change: impl FnOnce(T) -> Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        let author = authentication::author(&request)?;
        self.write(Some(author), to_change(request.into_inner())).await
    }

    /// Waits until this member has applied everything committed so far, and returns a header.
    async fn catch_up(&self) -> Result<Option<ResponseHeader>, Status> {
        self.authorizer.catch_up().await.map_err(status::from_error)?;
        Ok(Some(self.headers.at(self.view.machine().revision())))
    }

    /// Returns the hash for a new password. Clients may send a hash instead of the password.
    /// `hashed` is that hash in base64, and is used only if `password` is empty.
    async fn hash_password(&self, password: String, hashed: &str) -> Result<Bytes, Status> {
        if !password.is_empty() || hashed.is_empty() {
            return self.credentials.passwords.hash(password).await.map_err(password_status);
        }

        let hash = STANDARD.decode(hashed).map_err(|error| {
            ErrorKind::Refused.status(
                Code::InvalidArgument,
                format!("tenure: hashedPassword is not valid base64: {error}; send the password instead"),
            )
        })?;
        Ok(hash.into())
    }

    /// Refuses to enable authentication if that would hide the names that a member's DNS resolves.
    async fn check_dns(&self) -> Result<(), Status> {
        let members = self.problems.members_with_unlisted_names().await;
        if members.is_empty() {
            return Ok(());
        }

        let text = format!(
            "tenure: authentication would leave the DNS of {} without any name; first restart each with \
             --dns-names and the prefixes to expose, or with --dns-names '*' for all",
            members.join(", ")
        );
        Err(ErrorKind::Refused.status(Code::FailedPrecondition, text))
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let author = authentication::author(&request)?;
        let machine = self.view.machine();
        let header = Some(self.headers.at(machine.revision()));
        let enabled = machine.auth().is_enabled();
        let auth_revision = machine.auth().revision();

        let mut response = Response::new(AuthStatusResponse { header, enabled, auth_revision });
        if !author.user.is_empty() && machine.access(Some(&author)).is_ok() {
            // Report the user name, which a client that authenticates by certificate may not know.
            response
                .metadata_mut()
                .insert_bin(USER_METADATA, MetadataValue::from_bytes(author.user.as_bytes()));
        }
        Ok(response)
    }

    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        if !self.view.auth_enabled() {
            self.check_dns().await?;
        }

        let enable = Change::Enable(AuthEnable { signing_key: new_signing_key() });
        let header = self.write_as_caller(request, |_| enable).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.write_as_caller(request, |_| Change::Disable(true)).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let address =
            request.extensions().get::<RequestOrigin>().and_then(|origin| origin.connection.address);
        let AuthenticateRequest { name, password } = request.into_inner();
        let header = self.catch_up().await?;
        let content = self.credentials.verify(name, password, address).await?;

        // Report a missing key as a timeout, so that the client retries. Members store it before serving.
        let key =
            self.authorizer.signing_key().ok_or_else(|| status::from_error(Unavailable::TimedOut.into()))?.0;
        let token = self
            .credentials
            .tokens
            .issue(&content, &key)
            .map_err(|SignError| ErrorKind::NotServed.status(Code::Unknown, EtcdError::VerifyOnlyKey))?;
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let AuthUserAddRequest { name, password, options, .. } = request.get_ref().clone();
        check_new_name(&name)?;
        let no_password = options.is_some_and(|options| options.no_password);
        // Like etcd, this ignores a hash that the client sends.
        let password_hash = if no_password { Bytes::new() } else { self.hash_password(password, "").await? };

        let add = UserAdd { name, password_hash, no_password };
        let header = self.write_as_caller(request, |_| Change::UserAdd(add)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let author = authentication::author(&request)?;
        let header = self.catch_up().await?;
        let machine = self.view.machine();
        let name = &request.get_ref().name;

        // Users may read their own record.
        let access = machine.access(Some(&author)).map_err(status::denied)?;
        if author.user.is_empty() || author.user != *name {
            access.require_root().map_err(status::denied)?;
        }

        let user = machine.auth().user(name).ok_or_else(|| status::denied(AuthRefusal::UserNotFound))?;
        Ok(Response::new(AuthUserGetResponse { header, roles: user.roles.iter().cloned().collect() }))
    }

    async fn user_list(
        &self,
        _request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let header = self.catch_up().await?;
        let users = self.view.machine().auth().users().map(str::to_owned).collect();
        Ok(Response::new(AuthUserListResponse { header, users }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let header = self.write_as_caller(request, |request| Change::UserDelete(request.name)).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } = request.get_ref().clone();
        let password_hash = self.hash_password(password, &hashed_password).await?;

        // As in etcd, a user without a password gets none, unless the client requests it.
        let recovery = request.metadata().contains_key(ADD_PASSWORD_METADATA);
        let change = PasswordChange { name, password_hash, recovery };
        let header = self.write_as_caller(request, |_| Change::PasswordChange(change)).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let role = &request.get_ref().role;
        if BUILT_IN_ROLES.contains(&role.as_str()) {
            self.catch_up().await?;
            let machine = self.view.machine();
            if machine.auth().is_built_in(role) && machine.level() < level::BUILT_IN_ROLES {
                let text = format!(
                    "tenure: the role {role} needs feature level {}, and the cluster has {}; finish the upgrade first",
                    level::BUILT_IN_ROLES,
                    machine.level()
                );
                return Err(ErrorKind::Refused.status(Code::FailedPrecondition, text));
            }
        }

        let header = self.write_as_caller(request, Change::UserGrantRole).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let header = self.write_as_caller(request, Change::UserRevokeRole).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let name = &request.get_ref().name;
        check_new_name(name)?;
        if BUILT_IN_ROLES.contains(&name.as_str()) {
            let text =
                format!("tenure: the role {name} is built in; grant it with `tenure user grant USER {name}`");
            return Err(ErrorKind::Refused.status(Code::InvalidArgument, text));
        }

        let header = self.write_as_caller(request, |request| Change::RoleAdd(request.name)).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let author = authentication::author(&request)?;
        let header = self.catch_up().await?;
        let machine = self.view.machine();
        let auth = machine.auth();
        let name = &request.get_ref().role;

        // Users may read their own roles.
        let access = machine.access(Some(&author)).map_err(status::denied)?;
        let has_role = auth.user(&author.user).is_some_and(|user| user.roles.contains(name));
        if !has_role {
            access.require_root().map_err(status::denied)?;
        }

        if auth.is_built_in(name) {
            return Ok(Response::new(AuthRoleGetResponse { header, perm: Vec::new() }));
        }
        let role = auth.role(name).ok_or_else(|| status::denied(AuthRefusal::RoleNotFound))?;
        let perm = if name == tenure_state::auth::ROOT {
            vec![root_permission()]
        } else {
            role.permissions().collect()
        };
        Ok(Response::new(AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        _request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let header = self.catch_up().await?;
        let roles = self.view.machine().auth().roles().map(str::to_owned).collect();
        Ok(Response::new(AuthRoleListResponse { header, roles }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let header = self.write_as_caller(request, |request| Change::RoleDelete(request.role)).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let header = self.write_as_caller(request, Change::RoleGrantPermission).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let header = self.write_as_caller(request, Change::RoleRevokePermission).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}

fn check_new_name(name: &str) -> Result<(), Status> {
    if name.contains(char::is_control) {
        let text = "tenure: the name must not contain control characters";
        return Err(ErrorKind::Refused.status(Code::InvalidArgument, text));
    }
    Ok(())
}
