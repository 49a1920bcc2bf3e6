//! Reasons to refuse a request because of its caller, or a change of users and roles. Each displays
//! as etcd's text without the prefix `etcdserver: `, which clients compare letter by letter.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthRefusal {
    /// The caller sent neither a token nor a certificate, or the name of a new user is empty. etcd
    /// uses the same text for both.
    UserEmpty,
    InvalidToken,
    PermissionDenied,
    /// The change would lock the administrators out, or the interval is invalid.
    InvalidManagement,
    RootUserMissing,
    RootRoleMissing,
    UserExists,
    UserNotFound,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    PermissionNotGiven,
    PermissionNotGranted,
    /// etcd has no such error.
    NameTooLong,
}

impl AuthRefusal {
    pub fn text(self) -> &'static str {
        match self {
            AuthRefusal::UserEmpty => "user name is empty",
            AuthRefusal::InvalidToken => "invalid auth token",
            AuthRefusal::PermissionDenied => "permission denied",
            AuthRefusal::InvalidManagement => "invalid auth management",
            AuthRefusal::RootUserMissing => "root user does not exist",
            AuthRefusal::RootRoleMissing => "root user does not have root role",
            AuthRefusal::UserExists => "user name already exists",
            AuthRefusal::UserNotFound => "user name not found",
            AuthRefusal::RoleEmpty => "role name is empty",
            AuthRefusal::RoleExists => "role name already exists",
            AuthRefusal::RoleNotFound => "role name not found",
            AuthRefusal::RoleNotGranted => "role is not granted to the user",
            AuthRefusal::PermissionNotGiven => "permission not given",
            AuthRefusal::PermissionNotGranted => "permission is not granted to the role",
            AuthRefusal::NameTooLong => "user or role name is longer than 65534 bytes",
        }
    }
}
