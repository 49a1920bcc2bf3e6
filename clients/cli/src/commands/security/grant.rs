//! The subcommand `grant`, which gives a user access to locks, elections, services or keys by name.

use clap::{Args, ValueEnum};
use tenure_client::Run;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::{AuthUserGetRequest, AuthUserGrantRoleRequest};
use tenure_recipes::ROOT;

use super::role::{KeyPermission, ensure_exists, grant_permission, new_permission};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
A name that ends with / is a prefix. The permission is added to the role with the user's name, which
is created if necessary. A job is a lock together with the key once/NAME, in which `tenure lock
--once-per` records its latest run.

Examples:
  tenure grant app lock jobs/
  tenure grant cron job jobs/nightly
  tenure grant app keys /app/ --read
  tenure grant web service web";

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    Keys,
    Lock,
    Job,
    Election,
    Service,
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Grant {
    /// User to grant access to
    #[arg(value_name = "USER")]
    grantee: String,
    #[command(flatten)]
    resource: Resource,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Resource {
    /// Type of resource
    #[arg(value_enum)]
    kind: Kind,
    /// Name of the resource, or a prefix if it ends with /
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// Grant read-only access
    #[arg(long)]
    read: bool,
}

impl Grant {
    /// Grants a user access to a resource, through a role of the same name as the user. Creates
    /// that role if necessary.
    pub async fn run(self) -> Result<(), Failure> {
        let users = self.endpoints.client()?.users();
        // Fails if there is no such user, before anything is changed.
        users.get(AuthUserGetRequest { name: self.grantee.clone() }).await?;

        ensure_exists(&users, &self.grantee).await?;
        for permission in self.resource.permissions() {
            grant_permission(&users, &self.grantee, permission).await?;
        }

        let grant = AuthUserGrantRoleRequest { user: self.grantee.clone(), role: self.grantee };
        users.grant_role(grant).await?;
        print_line("granted")
    }
}

impl Resource {
    pub fn permissions(&self) -> impl Iterator<Item = KeyPermission> {
        let access = if self.read { Type::Read } else { Type::Readwrite };
        self.key_ranges().into_iter().map(move |(key, range_end)| new_permission(access, key, range_end))
    }

    /// Returns the start and end of each of the resource's key ranges; see docs/reference/key-layout.md.
    fn key_ranges(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let is_prefix = self.name.ends_with('/');
        let ordinary = |key: &str| {
            let end =
                if is_prefix { tenure_client::end_of_prefix(key.as_bytes()).to_vec() } else { Vec::new() };
            (key.into(), end)
        };
        let internal = |kind| {
            if is_prefix { ROOT.starting(&[kind], &self.name) } else { ROOT.below(&[kind, &self.name]) }
        };

        match self.kind {
            Kind::Keys => vec![ordinary(&self.name)],
            Kind::Lock => vec![internal("lock")],
            Kind::Job => vec![internal("lock"), ordinary(&Run::key(&self.name))],
            Kind::Election => vec![internal("election")],
            Kind::Service => vec![internal("registry")],
        }
    }
}
