//! `tenure get --author`: who last changed each key.

use serde_json::json;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::{LastChange, LastChangesRequest};
use tenure_proto::range::key_after;

use crate::failure::Failure;
use crate::output::table::{Column, Table};
use crate::output::{self, Format};

const CHANGES: Table<LastChange> = Table(&[
    Column::text("KEY", |change| json!(output::escape_bytes(&change.key))),
    Column::text("CHANGE", |change| json!(if change.deleted { "deleted" } else { "written" })),
    Column::both("REVISION", "revision", |change| json!(change.revision)),
    Column::both("USER", "user", |change| json!((!change.user.is_empty()).then_some(&change.user))),
    Column::json("key", |change| output::bytes_json(&change.key)),
    Column::json("deleted", |change| json!(change.deleted)),
]);

/// Prints the newest change of each key from `key` up to `end`. An empty `end` means `key` alone,
/// and a `limit` of 0 means no limit. Fails if a single key has no recorded change.
pub async fn print(
    client: &Client,
    key: Vec<u8>,
    end: Vec<u8>,
    limit: i64,
    format: Format,
) -> Result<(), Failure> {
    let users = client.users();
    // An empty prefix starts at the smallest possible key.
    let mut from = if key.is_empty() { vec![0] } else { key };
    let mut changes: Vec<LastChange> = Vec::new();

    loop {
        let remaining = if limit > 0 { limit - changes.len() as i64 } else { 0 };
        let request =
            LastChangesRequest { key: from.clone().into(), range_end: end.clone().into(), limit: remaining };
        let response = users.last_changes(request).await?;

        let last = response.changes.last().map(|change| change.key.clone());
        changes.extend(response.changes);
        let below_limit = limit == 0 || (changes.len() as i64) < limit;
        match last {
            Some(last) if response.more && below_limit => from = key_after(&last),
            _ => break,
        }
    }

    if changes.is_empty() && end.is_empty() {
        return Err(Failure::failed(format!(
            "key {} not found, and it has no history",
            output::escape_bytes(&from)
        )));
    }

    CHANGES.list(&changes).print(format)
}
