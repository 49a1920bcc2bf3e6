//! The subcommand `compact`, which discards the history of keys before a revision.

use clap::Args;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_proto::etcdserverpb::CompactionRequest;

use crate::connection::{Endpoints, status_failure};
use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
Reads and watches at earlier revisions fail afterwards. The latest value of every key is kept.
`tenure endpoint status` shows the current revision.

Examples:
  tenure compact 81200";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Compact {
    /// The oldest revision that can still be read afterwards
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Wait until the space has been freed
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Compact {
    pub async fn run(self) -> Result<(), Failure> {
        let channel = self.endpoints.connect().await?;
        let request = CompactionRequest { revision: self.revision, physical: self.physical };
        KvClient::new(channel).compact(request).await.map_err(|status| status_failure(&status))?;
        print_line(&format!("compacted up to revision {}", self.revision))
    }
}
