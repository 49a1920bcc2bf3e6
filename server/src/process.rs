//! The server as a process: its log output, its limit of open files, and the state that it reports
//! to operators and to systemd.

pub mod logging;
pub mod open_files;
pub mod readiness;
pub mod supervisor;
