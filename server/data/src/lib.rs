//! The data of one member, for programs that do not run it: its identity and directory, the
//! recovery of its state from store and log, backups, and their restore into a new cluster.
//!
//! The server builds on this crate, and `tenure snapshot` uses it without the server. It knows
//! nothing of consensus, the network or configuration files.
//!
//! ```text
//!  ids ─► urls ─► bootstrap ─► data_dir        the cluster to found, and the identity on disk
//!  entry ─► apply ─► load ─► stopped           committed entries become state
//!  checksum ─► backup ─► restore               a state as one file
//!  founding, first_state ─► recovery           a state becomes a new cluster
//!  init ─► restore                             a first state without keys
//!  recovery ─► returning                       a member with data starts again
//! ```

pub mod apply;
pub mod backup;
pub mod bootstrap;
pub mod checksum;
pub mod data_dir;
pub mod entry;
pub mod first_state;
pub mod founding;
pub mod ids;
pub mod incarnations;
pub mod init;
pub mod load;
pub mod log_owner;
pub mod recovery;
pub mod restore;
pub mod returning;
pub mod root_password;
pub mod stopped;
pub mod urls;
