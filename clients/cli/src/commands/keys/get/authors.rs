//! `tenure get --author`: who last changed each key.

use serde_json::{Value, json};
use tenure_client::Client;
use tenure_client::proto::tenure::v1::{LastChange, LastChangesRequest};

use crate::failure::Failure;
use crate::output::{self, Format, print_all};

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
            // Appending a zero byte gives the smallest key after `last`.
            Some(last) if response.more && below_limit => from = [&last[..], &[0]].concat(),
            _ => break,
        }
    }

    if changes.is_empty() && end.is_empty() {
        return Err(Failure::failed(format!(
            "key {} not found, and it has no history",
            output::escape_bytes(&from)
        )));
    }

    let rows = changes.iter().map(table_row).collect();
    print_all(format, &["KEY", "CHANGE", "REVISION", "USER"], rows, changes.iter().map(to_json).collect())
}

fn table_row(change: &LastChange) -> Vec<String> {
    let kind = if change.deleted { "deleted" } else { "written" };
    let user = if change.user.is_empty() { "-" } else { &change.user };
    vec![
        output::escape_bytes(&change.key),
        kind.to_owned(),
        change.revision.to_string(),
        output::escape(user),
    ]
}

fn to_json(change: &LastChange) -> Value {
    let user = if change.user.is_empty() { Value::Null } else { Value::from(&*change.user) };
    json!({
        "key": output::bytes_json(&change.key), "deleted": change.deleted,
        "revision": change.revision, "user": user,
    })
}
