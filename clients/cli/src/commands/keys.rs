//! Subcommands for keys and leases, and helpers for all subcommands that use keys.

pub mod del;
pub mod get;
pub mod lease;
pub mod put;
pub mod render;
pub mod txn;
pub mod undo;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use serde_json::{Value, json};
use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::proto::tenure::v1::Guard;
use tenure_client::{Client, Kv};

use crate::failure::Failure;
use crate::output;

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

/// Says that a key was not found, and points to `--prefix` if it looks like a directory.
fn describe_missing(key: &[u8]) -> String {
    let tip = if key.ends_with(b"/") { "; for the keys below it, add --prefix" } else { "" };
    format!("key {} not found{tip}", output::escape_bytes(key))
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
