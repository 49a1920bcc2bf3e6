//! The subcommand `project`, which sets the keys under which other systems find a service's
//! instances. It changes only this part of the service's policy.

use std::time::Duration;

use clap::Args;
use tenure_client::proto::tenure::v1::Projection;
use tenure_client::proto::tenure::v1::projection::{Into, Naming, SkyDns};

use crate::commands::inspection::policy;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::{escape, print_line};

const EXAMPLES: &str = "\
Each projection has one key per routable instance, which is updated in the same revision as the
instance. The flags replace all projections of the service. Without flags, prints the current ones.

Examples:
  tenure project web --grpc services/web --dns web.services.local
  tenure project web
  tenure project web --none";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Project {
    /// Name of the service
    service: String,
    /// Publish for gRPC clients that use etcd's resolver and dial etcd:///TARGET
    #[arg(long, value_name = "TARGET")]
    grpc: Vec<String>,
    /// Publish for the CoreDNS etcd plugin under this domain; instances become subdomains
    #[arg(long, value_name = "DOMAIN")]
    dns: Vec<String>,
    /// TTL of the DNS records
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse_ttl, requires = "dns")]
    dns_ttl: Duration,
    /// Key prefix that is set as `path` in the CoreDNS configuration
    #[arg(long, value_name = "PATH", default_value = "/skydns", requires = "dns")]
    dns_path: String,
    /// Name of the endpoint to publish [default: the first]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    endpoint: String,
    /// Remove all projections
    #[arg(long, conflicts_with_all = ["grpc", "dns", "dns_ttl", "dns_path", "endpoint"])]
    none: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Project {
    /// Replaces all projections of the service if the flags request a change, and prints them.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let (mut policy, revision) = policy::get_service(&client, &self.service).await?;

        let requested = self.projections();
        if !requested.is_empty() || self.none {
            policy.projections = requested;
            policy::set_service(&client, &self.service, policy.clone(), revision).await?;
        }

        print_line(&describe(&policy.projections))
    }

    /// Returns the projections that `--grpc` and `--dns` request.
    fn projections(&self) -> Vec<Projection> {
        let ttl_s = i64::try_from(self.dns_ttl.as_secs()).unwrap_or(i64::MAX);
        let naming = self.grpc.iter().map(|target| Into::Naming(Naming { target: target.clone() }));
        let skydns = self.dns.iter().map(|domain| {
            Into::Skydns(SkyDns { domain: domain.clone(), path: self.dns_path.clone(), ttl_s })
        });

        let targets = naming.chain(skydns);
        targets.map(|target| Projection { into: Some(target), endpoint: self.endpoint.clone() }).collect()
    }
}

fn describe(projections: &[Projection]) -> String {
    if projections.is_empty() {
        return "no projections".to_owned();
    }

    let lines = projections.iter().map(|projection| {
        let endpoint = match projection.endpoint.as_str() {
            "" => String::new(),
            name => format!("  endpoint {name}"),
        };
        match &projection.into {
            Some(Into::Naming(Naming { target })) => format!("grpc  etcd:///{target}{endpoint}"),
            Some(Into::Skydns(SkyDns { domain, path, ttl_s })) => {
                format!("dns   {domain}  path {path}  ttl {ttl_s}s{endpoint}")
            }
            None => "unknown projection type".to_owned(),
        }
    });
    lines.map(|description| escape(&description)).collect::<Vec<_>>().join("\n")
}
