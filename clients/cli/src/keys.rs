//! The subcommands `put` and `del`, and helpers for all subcommands that use keys.

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::Args;
use serde_json::{Value, json};
use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::proto::tenure::v1::Guard;
use tenure_client::{Client, Kv};

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, print_line, warn};

const PUT: &str = "\
Examples:
  tenure put config/colour blue
  tenure put config/logo - < logo.png
  tenure lock jobs/nightly -- sh -c 'tenure put jobs/nightly/step 7 --guard \"$TENURE_GUARD\"'";

const DEL: &str = "\
Prints the number of deleted keys, and on standard error the revision for `tenure undo`.

Examples:
  tenure del config/colour
  tenure del jobs/ --prefix";

/// Returns the key's bytes. If `hex` is set, the argument is decoded from hexadecimal.
pub fn key_bytes(argument: &OsStr, hex: bool) -> Result<Vec<u8>, Failure> {
    let bytes = argument.as_bytes();
    if !hex {
        return Ok(bytes.to_vec());
    }

    let decode_byte = |digits: &[u8]| {
        let &[high, low] = digits else { return None };
        let value = char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?;
        u8::try_from(value).ok()
    };
    let key: Option<Vec<u8>> = bytes.chunks(2).map(decode_byte).collect();

    key.ok_or_else(|| {
        let text = output::escape_bytes(bytes);
        Failure::failed(format!(
            "invalid hexadecimal key {text}: --hex expects two digits per byte, such as 6a6f62"
        ))
    })
}

/// Returns a key and its value as JSON.
pub fn pair_json(pair: &KeyValue) -> Value {
    json!({
        "key": output::bytes_json(&pair.key),
        "value": output::bytes_json(&pair.value),
        "createRevision": pair.create_revision,
        "modRevision": pair.mod_revision,
        "version": pair.version,
        "lease": output::lease_json(pair.lease),
    })
}

/// The grant under which writes are made.
#[derive(Args)]
pub struct GuardArgs {
    /// Write only while this grant is held; `tenure lock` and `tenure elect` provide it in
    /// TENURE_GUARD
    #[arg(long, value_name = "GUARD")]
    guard: Option<String>,
}

impl GuardArgs {
    /// Returns a KV client whose writes are conditional on `--guard`, if that is set.
    pub fn kv(&self, client: &Client) -> Result<Kv, Failure> {
        let mut kv = client.kv();
        let Some(guard) = &self.guard else { return Ok(kv) };

        for compare in tenure_recipes::guard::parse(guard).map_err(Failure::failed)? {
            kv = kv.with_guard(&Guard { compare: Some(compare), ..Guard::default() });
        }
        Ok(kv)
    }
}

#[derive(Args)]
#[command(after_help = PUT)]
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

#[derive(Args)]
#[command(after_help = DEL)]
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
        let delete = self.guarded.kv(&self.endpoints.client()?)?.delete(key);
        let delete = if self.prefix { delete.prefix() } else { delete };
        let (count, revision) = delete.with_revision().await?;

        // Scripts parse standard output, so the revision goes to standard error.
        print_line(&format!("{count} removed"))?;
        if count > 0 {
            warn(&format!("deleted at revision {revision}; to revert, run `tenure undo {revision}`"));
        }
        Ok(())
    }
}
