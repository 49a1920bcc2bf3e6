//! The `auth` subcommands, which enable and disable authentication.

use clap::{Args, Subcommand};
use tenure_client::proto::etcdserverpb::{AuthDisableRequest, AuthEnableRequest, AuthStatusRequest};

use crate::commands::Query;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Field, print_line};

const EXAMPLES: &str = "\
Examples:
  tenure user add root --role root
  tenure auth enable
  tenure --user root auth disable";

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum Auth {
    /// Show whether authentication is enabled
    Status(Query),
    /// Enable authentication; the user root must exist and have the role root
    Enable(ConnectionArgs),
    /// Disable authentication
    Disable(ConnectionArgs),
}

#[derive(Args)]
pub struct ConnectionArgs {
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Auth {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Auth::Status(args) => {
                let status = args.endpoints.client()?.users().status(AuthStatusRequest {}).await?;
                let fields = vec![
                    Field::new("enabled", "authentication enabled", status.enabled),
                    Field::new("revision", "auth revision", status.auth_revision),
                ];
                output::print(args.output.format, fields)
            }
            Auth::Enable(args) => {
                args.endpoints.client()?.users().enable(AuthEnableRequest {}).await?;
                print_line("enabled: all requests now require authentication")
            }
            Auth::Disable(args) => {
                args.endpoints.client()?.users().disable(AuthDisableRequest {}).await?;
                print_line("disabled: all clients now have full access")
            }
        }
    }
}
