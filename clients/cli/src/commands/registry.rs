//! Subcommands for the service registry.

pub mod deregister;
pub mod drain;
pub mod end_protection;
pub mod health_check;
mod host_drain;
mod instance;
pub mod maintenance;
pub mod project;
mod published;
pub mod register;
mod selection;
mod text_file;
pub mod undrain;
