//! Changes to one instance, which `drain`, `undrain`, `maintenance` and `deregister` share.

use tenure_client::Client;
use tenure_client::proto::tenure::v1::set_instance_request::Change;
use tenure_client::proto::tenure::v1::set_instance_response::Outcome;
use tenure_client::proto::tenure::v1::{Instance, SetInstanceRequest};

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};

/// Applies `change` to an instance. `force` overrides the service's minimum of available instances.
pub async fn update_instance(
    endpoints: &Endpoints,
    service: String,
    id: String,
    change: Change,
    force: bool,
) -> Result<(), Failure> {
    let request = SetInstanceRequest { service, id, change: Some(change), force, ..Default::default() };
    apply_change(&endpoints.client()?, request).await?;
    print_line("done")
}

/// Sends a change and returns the resulting instance. Prints only warnings.
pub async fn apply_change(client: &Client, request: SetInstanceRequest) -> Result<Instance, Failure> {
    let instance = format!("{} of {}", request.id, request.service);
    let not_found = not_found(&request.service, &request.id);
    let resumes_traffic = matches!(request.change, Some(Change::Undrain(_) | Change::Maintenance(false)));
    let response = client.admin().set_instance(request).await?;

    match response.outcome() {
        Outcome::Set | Outcome::Unspecified => {
            let updated = response.instance.unwrap_or_default();
            if resumes_traffic && !updated.routable {
                warn(&format!("{instance} still receives no traffic; `tenure why SERVICE` gives the reason"));
            }
            Ok(updated)
        }
        Outcome::NotRegistered => Err(Failure::failed(not_found)),
        Outcome::MinAvailable => {
            let remaining = response.routable;
            Err(Failure::failed(format!(
                "only {remaining} routable instances would remain, which is below --min-available \
                 (stale ones cannot replace a live one); use --force to proceed anyway"
            )))
        }
        Outcome::Changed => {
            Err(Failure::failed(format!("instance {instance} was modified concurrently; retry")))
        }
    }
}

pub fn not_found(service: &str, id: &str) -> String {
    format!("instance {id} of {service} not found; `tenure show {service}` lists the instances")
}
