//! Reasons to refuse a request because of its caller, or a change of users and roles.

use tenure_proto::EtcdError;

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
    NameTooLong,
}

impl AuthRefusal {
    pub fn error(self) -> EtcdError {
        match self {
            AuthRefusal::UserEmpty => EtcdError::UserEmpty,
            AuthRefusal::InvalidToken => EtcdError::InvalidToken,
            AuthRefusal::PermissionDenied => EtcdError::PermissionDenied,
            AuthRefusal::InvalidManagement => EtcdError::InvalidManagement,
            AuthRefusal::RootUserMissing => EtcdError::RootUserMissing,
            AuthRefusal::RootRoleMissing => EtcdError::RootRoleMissing,
            AuthRefusal::UserExists => EtcdError::UserExists,
            AuthRefusal::UserNotFound => EtcdError::UserNotFound,
            AuthRefusal::RoleEmpty => EtcdError::RoleEmpty,
            AuthRefusal::RoleExists => EtcdError::RoleExists,
            AuthRefusal::RoleNotFound => EtcdError::RoleNotFound,
            AuthRefusal::RoleNotGranted => EtcdError::RoleNotGranted,
            AuthRefusal::PermissionNotGiven => EtcdError::PermissionNotGiven,
            AuthRefusal::PermissionNotGranted => EtcdError::PermissionNotGranted,
            AuthRefusal::NameTooLong => EtcdError::NameTooLong,
        }
    }
}
