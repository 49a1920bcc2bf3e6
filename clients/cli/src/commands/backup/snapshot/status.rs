//! `tenure snapshot status`: verifies a file in the same way as a restore does, and prints a
//! summary of its contents.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use tenure_data::backup::VerifiedBackup;
use tenure_data::ids::{ClusterId, MemberId};
use tenure_proto::internal::Freshness;

use super::BackupFile;
use crate::failure::Failure;
use crate::output::{self, Field, Output, progress};

const EXAMPLES: &str = "\
The hash matches that of `etcdctl endpoint hashkv --rev REVISION` for the same history.

The freshness is `confirmed` if a quorum confirmed that the backup had all acknowledged writes when
it was taken, `unconfirmed` if not, and `unknown` if the backup does not record that.

Examples:
  tenure snapshot status backup.db
  tenure snapshot status backup.db -o json | jq .revision";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Status {
    /// Backup file
    file: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl Status {
    pub fn run(self) -> Result<(), Failure> {
        let file = BackupFile::new(&self.file)?;
        let backup = file.verify()?;
        let hash = {
            let bar = progress::ByteProgress::start("hashing", file.size);
            backup
                .hash(bar.wrap_reader(file.open()?))
                .map_err(|error| Failure::from_backup_error(&self.file, &error))?
        };
        output::print(self.output.format, summary_fields(&backup, hash))
    }
}

fn summary_fields(backup: &VerifiedBackup, hash: u32) -> Vec<Field> {
    let VerifiedBackup { head, summary, machine } = backup;
    let leases = machine.leases().len();
    let position = head.applied.clone().unwrap_or_default().position.unwrap_or_default();
    let sha256 = hex::encode(summary.sha256);
    let (freshness, freshness_note) = match head.freshness() {
        Freshness::Confirmed => ("confirmed", "(by a quorum)"),
        Freshness::Unconfirmed => ("unconfirmed", "(the member was stopped, cut off or lagging)"),
        Freshness::Unknown => ("unknown", "(the member's version does not record it)"),
    };

    vec![
        Field::new("hash", "hash", hash).note(format!("({hash:08x})")),
        Field::new("revision", "revision", machine.revision().0),
        Field::new("compacted", "compacted at", machine.compacted().0),
        Field::new("totalKey", "keys", machine.index().live_keys()),
        Field::new("records", "records", summary.records).note("(including earlier revisions)"),
        Field::new("leases", "leases", leases),
        Field::new("totalSize", "size", summary.size)
            .note(format!("({})", output::format_bytes(summary.size))),
        Field::new("version", "version", head.version.clone()),
        Field::new("cluster", "cluster", ClusterId(head.cluster).to_string()),
        Field::new("member", "member", MemberId(head.member).to_string()).note(&head.member_name),
        Field::new("term", "raft term", position.term),
        Field::new("index", "raft index", position.index),
        Field::new("takenAt", "taken", head.taken_unix_seconds).note(format_age(head.taken_unix_seconds)),
        Field::new("sha256", "sha256", sha256),
        Field::new("freshness", "freshness", freshness).note(freshness_note),
    ]
}

/// Returns the backup's age as text, shown next to the Unix time.
fn format_age(taken_at: i64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    match now.checked_sub(taken_at.unsigned_abs()) {
        Some(seconds @ 0..60) => format!("({seconds} s ago)"),
        Some(seconds @ 60..3_600) => format!("({} min ago)", seconds / 60),
        Some(seconds @ 3_600..172_800) => format!("({} h ago)", seconds / 3_600),
        Some(seconds) => format!("({} days ago)", seconds / 86_400),
        None => "(in the future; check the clocks of this machine and the member)".into(),
    }
}
