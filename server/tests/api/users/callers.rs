//! Calls as a certain user, and the users and roles of these tests.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Server;
use tenure_proto::authpb::Permission;
use tenure_proto::authpb::permission::Type;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{AcquireLockRequest, LockSpec, OpenSessionRequest};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// A connection whose calls are made as one user.
#[derive(Clone)]
pub struct User {
    pub channel: Channel,
    pub token: Option<MetadataValue<Ascii>>,
}

impl User {
    pub async fn anonymous(server: &Server) -> User {
        let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
        User { channel, token: None }
    }

    /// Logs in. Every user of these tests has its name as password.
    pub async fn login(server: &Server, name: &str) -> User {
        let anonymous = User::anonymous(server).await;
        let login = AuthenticateRequest { name: name.to_owned(), password: name.to_owned() };
        let token = AuthClient::new(anonymous.channel.clone()).authenticate(login).await.unwrap();
        User { token: Some(token.into_inner().token.parse().unwrap()), ..anonymous }
    }

    pub fn with_token(&self, token: &str) -> User {
        User { token: Some(token.parse().unwrap()), ..self.clone() }
    }

    /// Returns this user with a connection to another member.
    pub async fn connect_to(&self, server: &Server) -> User {
        User { token: self.token.clone(), ..User::anonymous(server).await }
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        request
    }

    pub async fn put(&self, key: &str) -> Result<(), Status> {
        let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
        KvClient::new(self.channel.clone()).put(self.request(put)).await.map(drop)
    }

    pub async fn open_session(&self) -> i64 {
        let open = self.request(OpenSessionRequest { ttl: 600, ..OpenSessionRequest::default() });
        let opened = SessionsClient::new(self.channel.clone()).open(open).await.unwrap();
        opened.into_inner().session.unwrap().id
    }

    /// Acquires a lock, waiting for it if necessary, and returns the fencing token.
    pub async fn acquire(&self, name: &str, session_id: i64) -> Result<i64, Status> {
        let locks = vec![LockSpec { name: name.into(), ..LockSpec::default() }];
        let request = AcquireLockRequest {
            locks,
            session_id,
            owner_id: "me".into(),
            keep_place: true,
            ..Default::default()
        };
        let acquired = LocksClient::new(self.channel.clone()).acquire(self.request(request)).await?;
        Ok(acquired.into_inner().grants[0].token)
    }

    pub async fn change(&self, change: Change) {
        let mut auth = AuthClient::new(self.channel.clone());
        let result = match change {
            Change::User(name) => {
                let add =
                    AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
                auth.user_add(self.request(add)).await.map(drop)
            }
            Change::Password(name, password) => {
                let change = AuthUserChangePasswordRequest {
                    name: name.into(),
                    password: password.into(),
                    ..Default::default()
                };
                auth.user_change_password(self.request(change)).await.map(drop)
            }
            Change::Role(name) => {
                auth.role_add(self.request(AuthRoleAddRequest { name: name.into() })).await.map(drop)
            }
            Change::Grant(user, role) => {
                let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
                auth.user_grant_role(self.request(grant)).await.map(drop)
            }
            Change::Allow(role, key, range_end) => {
                let perm = Permission {
                    perm_type: Type::Readwrite.into(),
                    key: key.into(),
                    range_end: range_end.into(),
                };
                let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
                auth.role_grant_permission(self.request(grant)).await.map(drop)
            }
            Change::AllowWrite(role, key) => {
                let perm =
                    Permission { perm_type: Type::Write.into(), key: key.into(), ..Default::default() };
                let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
                auth.role_grant_permission(self.request(grant)).await.map(drop)
            }
            Change::Forbid(role, key, range_end) => {
                let revoke = AuthRoleRevokePermissionRequest {
                    role: role.into(),
                    key: key.into(),
                    range_end: range_end.into(),
                };
                auth.role_revoke_permission(self.request(revoke)).await.map(drop)
            }
            Change::Enable => auth.auth_enable(self.request(AuthEnableRequest {})).await.map(drop),
        };
        result.unwrap();
    }
}

pub enum Change {
    User(&'static str),
    Password(&'static str, &'static str),
    Role(&'static str),
    Grant(&'static str, &'static str),
    Allow(&'static str, &'static str, &'static str),
    AllowWrite(&'static str, &'static str),
    Forbid(&'static str, &'static str, &'static str),
    Enable,
}

/// Users and roles of all tests. `app` may use the keys below `/app/`.
const SETUP: [Change; 8] = [
    Change::User("root"),
    Change::Grant("root", "root"),
    Change::User("app"),
    Change::User("nobody"),
    Change::Role("app"),
    Change::Allow("app", "/app/", "/app0"),
    Change::Grant("app", "app"),
    Change::Enable,
];

pub async fn enable_auth(server: &Server) {
    let anonymous = User::anonymous(server).await;
    for change in SETUP {
        anonymous.change(change).await;
    }
}

/// Returns the header line for HTTP Basic authentication.
pub fn basic_auth(name: &str, password: &str) -> String {
    format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{name}:{password}")))
}

pub fn start_server(extra: &[&str]) -> Server {
    Server::start_with(&[&["--bcrypt-cost=4"], extra].concat())
}
