//! Turns a server's authentication on, with a user for the load.

use prost::Message;
use tenure_proto::EtcdError;
use tenure_proto::authpb::Permission;
use tenure_proto::authpb::permission::Type;
use tenure_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};

use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint};

const ROOT: &str = "root";
const USER: &str = "tenure-bench";
/// Not a secret: the servers are started for one measurement, on loopback.
const PASSWORD: &str = "tenure-bench";

/// Creates `root` and a user who may read and write every key, and turns authentication on. Returns
/// that user's name and password. May be repeated after a failure.
pub(crate) async fn set_up(endpoint: &Endpoint) -> Result<(String, String), Failure> {
    let connection = Connection::open(endpoint).await?;

    for name in [ROOT, USER] {
        let user = AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
        call_idempotent(&connection, "/etcdserverpb.Auth/UserAdd", &user).await?;
        call_idempotent(&connection, "/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: name.into() })
            .await?;
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        call_idempotent(&connection, "/etcdserverpb.Auth/UserGrantRole", &grant).await?;
    }

    // In etcd, a key and range end of `\0` select all keys.
    let every_key =
        Permission { perm_type: Type::Readwrite.into(), key: "\0".into(), range_end: "\0".into() };
    let grant = AuthRoleGrantPermissionRequest { name: USER.into(), perm: Some(every_key) };
    call_idempotent(&connection, "/etcdserverpb.Auth/RoleGrantPermission", &grant).await?;

    call_idempotent(&connection, "/etcdserverpb.Auth/AuthEnable", &AuthEnableRequest {}).await?;
    Ok((USER.to_owned(), PASSWORD.to_owned()))
}

/// Sends a request, and treats an "already exists" error as success.
async fn call_idempotent(
    connection: &Connection,
    path: &'static str,
    message: &impl Message,
) -> Result<(), Failure> {
    match connection.method(path).call(message).await {
        Err(failure) if failure.is(EtcdError::UserExists) || failure.is(EtcdError::RoleExists) => Ok(()),
        result => result.map(drop),
    }
}
