//! The instances that `drain` and `undrain` apply to: one by its ID, or all on a host.

use std::net::IpAddr;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tenure_client::Client;
use tenure_health::strip_brackets;
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{LookupRequest, Registration, ServiceRange};

use super::instance::{apply_change, update_instance};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{escape, print_line, warn};

#[derive(Args)]
pub struct Selection {
    /// Name of the service; optional with --host
    #[arg(required_unless_present = "host")]
    service: Option<String>,
    /// ID of the instance
    #[arg(required_unless_present = "host", conflicts_with = "host")]
    id: Option<String>,
    /// Select all instances that have this host in their label `host`, their first endpoint, or an
    /// ID of the form HOST:PORT
    #[arg(long, value_name = "HOST", value_parser = NonEmptyStringValueParser::new())]
    host: Option<String>,
}

impl Selection {
    /// Starts or ends the drain of the instances. If one is refused, continues and fails at the end.
    pub async fn update(self, endpoints: &Endpoints, change: Change, force: bool) -> Result<(), Failure> {
        let Some(host) = self.host else {
            let service = self.service.unwrap_or_default();
            return update_instance(endpoints, service, self.id.unwrap_or_default(), change, force).await;
        };

        let client = endpoints.client()?;
        let found = find_on_host(&client, self.service, &host).await?;
        let total = found.len();
        if total == 0 {
            return Err(Failure::failed(format!(
                "no registered instance has {host} in its label `host`, its first endpoint or its ID; see \
                 `tenure show SERVICE`"
            )));
        }

        let done = if matches!(change, Change::Drain(_)) { "drained" } else { "undrained" };
        let mut refused = 0;
        for Registration { service, id, .. } in found {
            let name = format!("{id} of {service}");
            match apply_change(&client, service, id, change.clone(), force).await {
                Ok(()) => print_line(&format!("{done} {}", escape(&name)))?,
                Err(failure) if failure.had_no_response() => return Err(failure),
                Err(failure) => {
                    warn(&format!("{name}: {}", failure.message()));
                    refused += 1;
                }
            }
        }

        if refused > 0 {
            return Err(Failure::failed(format!(
                "{refused} of {total} instances on {host} could not be {done}"
            )));
        }
        Ok(())
    }
}

/// Returns the instances on `host`, of one service or of all.
async fn find_on_host(
    client: &Client,
    service: Option<String>,
    host: &str,
) -> Result<Vec<Registration>, Failure> {
    let reads_all = service.is_none();
    let services = Some(ServiceRange { which: service.map(Which::Service) });
    let mut request = LookupRequest { services, ..LookupRequest::default() };
    let mut found = Vec::new();

    loop {
        let page = match client.admin().lookup(request.clone()).await.map_err(Failure::from) {
            Err(failure) if failure.is_denied() && reads_all => {
                return Err(Failure::failed(format!(
                    "cannot read all services: {failure}; name a service before --host"
                )));
            }
            page => page?,
        };

        let registrations = page.instances.into_iter().filter_map(|instance| instance.registration);
        found.extend(registrations.filter(|registration| is_on_host(registration, host)));
        request.after = page.next;
        if request.after.is_none() {
            return Ok(found);
        }
    }
}

/// Matches the names by which server/console/lib/hosts.js groups instances.
fn is_on_host(registration: &Registration, host: &str) -> bool {
    let endpoint = registration.endpoints.first();
    let label = registration.labels.get("host").map(String::as_str);
    // By default, an instance publishes an IP address and has its machine's name only in its ID.
    let name = label.or_else(|| registration.id.strip_suffix(&format!(":{}", endpoint?.port)));

    let mut names = name.into_iter().chain(endpoint.map(|endpoint| endpoint.host.as_str()));
    names.any(|own| normalize(own) == normalize(host))
}

/// Returns the form in which the spellings of one name or address are equal.
fn normalize(host: &str) -> String {
    match strip_brackets(host).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}
