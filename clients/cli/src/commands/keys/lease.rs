//! The `lease` subcommands.

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::arguments::parse_id;
use crate::commands::Query;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::table::Listing;
use crate::output::{self, Field, Format, Output, print_line};

#[derive(Subcommand)]
pub enum Lease {
    /// Grant a lease and print its ID in hexadecimal
    Grant(Grant),
    /// Revoke a lease and delete its keys; succeeds also if the lease does not exist
    Revoke(LeaseArgs),
    /// Renew a lease once
    Renew(LeaseArgs),
    /// Show a lease's remaining time and its keys
    #[command(alias = "timetolive")]
    Show(LeaseArgs),
    /// List all leases
    #[command(visible_alias = "list")]
    Ls(Query),
}

#[derive(Args)]
pub struct Grant {
    /// Time to live, such as 60s or 10m
    #[arg(value_parser = duration::parse_ttl)]
    ttl: std::time::Duration,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct LeaseArgs {
    /// Lease ID in hexadecimal
    #[arg(value_parser = parse_id)]
    id: i64,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Lease {
    /// Runs the subcommand. `grant` prints only the ID, so that scripts can capture it.
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Lease::Grant(grant) => {
                let ttl_s = i64::try_from(grant.ttl.as_secs()).unwrap_or(i64::MAX);
                let (id, _) = grant.endpoints.client()?.leases().grant(ttl_s).await?;
                print_line(&format!("{id:x}"))
            }
            Lease::Revoke(args) => {
                let leases = args.endpoints.client()?.leases();
                // Check first, so that a mistyped ID is not reported as revoked.
                if leases.time_to_live(args.id).await?.is_none() {
                    return print_line(&format!("lease {:x} not found; nothing was revoked", args.id));
                }
                leases.revoke(args.id).await?;
                print_line("revoked")
            }
            Lease::Renew(args) => match args.endpoints.client()?.leases().keep_alive(args.id).await? {
                Some(ttl_s) => print_line(&format!("renewed for {ttl_s}s")),
                None => Err(not_found(args.id)),
            },
            Lease::Show(args) => args.show().await,
            Lease::Ls(ls) => {
                let ids = ls.endpoints.client()?.leases().list().await?;
                Listing::of_names("LEASE", ids.iter().map(|id| format!("{id:x}"))).print(ls.output.format)
            }
        }
    }
}

impl LeaseArgs {
    async fn show(self) -> Result<(), Failure> {
        let lease = self.endpoints.client()?.leases().time_to_live(self.id).await?;
        let lease = lease.ok_or_else(|| not_found(self.id))?;

        let keys = match self.output.format {
            Format::Json => lease.keys.iter().map(|key| output::bytes_json(key)).collect::<Value>(),
            Format::Table => {
                let keys: Vec<String> = lease.keys.iter().map(|key| output::escape_bytes(key)).collect();
                keys.join(", ").into()
            }
        };

        let fields = vec![
            Field::new("id", "lease", format!("{:x}", self.id)),
            Field::new("remaining", "remaining TTL", lease.remaining_s).note("s"),
            Field::new("granted", "granted TTL", lease.granted_s).note("s"),
            Field::new("keys", "keys", keys),
        ];
        output::print(self.output.format, fields)
    }
}

fn not_found(id: i64) -> Failure {
    Failure::failed(format!("lease {id:x} not found"))
}
