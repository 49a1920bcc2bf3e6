//! The subcommand `put`, which writes a key.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;

use clap::Args;

use super::{GuardArgs, key_bytes};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
Examples:
  tenure put config/colour blue
  tenure put config/logo - < logo.png
  tenure lock jobs/nightly -- \\
      sh -c 'tenure put jobs/nightly/step 7 --guard \"$TENURE_GUARD\"'";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Put {
    /// Key to write
    key: OsString,
    /// Value to write; `-` reads it from standard input
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    /// Decode KEY from hexadecimal
    #[arg(long)]
    hex: bool,
    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, value_name = "LEASE", value_parser = crate::arguments::parse_id)]
    lease: Option<i64>,
    #[command(flatten)]
    guarded: GuardArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Put {
    pub async fn run(self) -> Result<(), Failure> {
        let key = key_bytes(&self.key, self.hex)?;
        let mut value = self.value.into_vec();
        if value == b"-" {
            value.clear();
            let read = std::io::stdin().lock().read_to_end(&mut value);
            read.map_err(|error| Failure::failed(format!("cannot read standard input: {error}")))?;
        }

        let kv = self.guarded.kv(&self.endpoints.client()?)?;
        let revision = kv.put(key, value).lease(self.lease.unwrap_or_default()).await?;
        print_line(&format!("written at revision {revision}"))
    }
}
