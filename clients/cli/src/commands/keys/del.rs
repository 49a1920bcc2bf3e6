//! The subcommand `del`, which deletes a key or all keys with a prefix.

use std::ffi::OsString;

use clap::Args;

use super::{GuardArgs, describe_missing, key_bytes};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};

const EXAMPLES: &str = "\
Prints the number of deleted keys, and on standard error the revision for `tenure undo`.

Examples:
  tenure del config/colour
  tenure del jobs/ --prefix";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Del {
    /// Key to delete
    key: OsString,
    /// Delete all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Decode KEY from hexadecimal
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    guarded: GuardArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Del {
    pub async fn run(self) -> Result<(), Failure> {
        let key = key_bytes(&self.key, self.hex)?;
        let delete = self.guarded.kv(&self.endpoints.client()?)?.delete(&key);
        let delete = if self.prefix { delete.prefix() } else { delete };
        let (count, revision) = delete.with_revision().await?;

        // Scripts parse standard output, so the revision goes to standard error.
        print_line(&format!("{count} removed"))?;
        if count > 0 {
            warn(&format!("deleted at revision {revision}; to revert, run `tenure undo {revision}`"));
        } else if !self.prefix && key.ends_with(b"/") {
            warn(&describe_missing(&key));
        }
        Ok(())
    }
}
