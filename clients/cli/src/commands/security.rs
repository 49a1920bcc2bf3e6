//! Subcommands for certificates, authentication and RBAC.

pub mod auth;
pub mod grant;
pub mod role;
pub mod secure;
pub mod user;
pub mod whoami;
