//! The subcommand `whoami`, which shows the current user and its permissions.

use clap::Args;
use serde_json::json;
use tenure_client::proto::etcdserverpb::AuthStatusRequest;

use super::user::show;
use crate::commands::Query;
use crate::failure::Failure;
use crate::output::{self, Format, print_line};

#[derive(Args)]
pub struct Whoami {
    #[command(flatten)]
    args: Query,
}

impl Whoami {
    pub async fn run(self) -> Result<(), Failure> {
        let users = self.args.endpoints.client()?.users();
        match users.whoami().await? {
            Some(name) => show(&users, &name, self.args.output.format).await,
            None if self.args.output.format == Format::Json => output::print_json(&json!({ "user": null })),
            None => {
                let status = users.status(AuthStatusRequest {}).await?;
                print_line(if status.enabled {
                    "anonymous: no user was given, or the common name of the certificate is not a user; \
                     root can add it with `tenure user add NAME --no-password`"
                } else {
                    "anonymous: authentication is off, or no user or certificate was given"
                })
            }
        }
    }
}
