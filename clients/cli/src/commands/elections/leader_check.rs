//! The `--check` of `tenure elect`: when a leader is ready, and when it has stopped working.

use std::time::Duration;

use clap::Args;
use tenure_client::Term;
use tenure_health::strip_brackets;
use tenure_proto::tenure::v1::{Endpoint, Health};
use tenure_recipes::election::VALUE_BYTES_MAX;
use tenure_recipes::election::placement::Address;
use tokio::time::Instant;
use tonic::transport::Uri;

use crate::commands::registry::health_check::{Checks, LocalCheck};
use crate::output::warn;

/// Longest interval between checks until the first has passed, because clients wait meanwhile.
const STARTING_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args)]
#[command(
    mut_arg("check", |arg| arg.help("Health check of the leader: a URL, http:/PATH, https:/PATH, tcp, grpc, grpc:SERVICE, exec:SCRIPT or nagios:SCRIPT")),
    mut_arg("every", |arg| arg.help("Interval between health checks [default: 5s]")),
    mut_arg("check_failures", |arg| arg.help("Number of consecutive failed checks that end the term [default: 3]"))
)]
pub struct CheckFlags {
    #[command(flatten)]
    checks: Checks,
    /// Port of the command on this machine, for --forward and for a check without a URL [default: the host
    /// and port in --value]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), requires = "port_users")]
    pub port: Option<u16>,
}

impl CheckFlags {
    /// Returns the check of a leader that publishes `value`, if there is one.
    pub fn check(&self, value: &str) -> Result<Option<LocalCheck>, String> {
        let uri = value.parse::<Uri>().ok();
        let published = uri.as_ref().and_then(|uri| uri.host().map(strip_brackets).zip(uri.port_u16()));
        let address = self.port.map(|port| ("localhost", port)).or(published);
        if address.is_none() && self.checks.needs_port() {
            return Err("--check needs an address; set --port or --value HOST:PORT, or give a URL".to_owned());
        }

        // The server would refuse the value only after the election.
        let (host, port) = address.unwrap_or_default();
        let check = self.checks.local(host, port)?;
        if check.is_some() && value.len() > VALUE_BYTES_MAX {
            return Err(format!("--value must be at most {VALUE_BYTES_MAX} bytes, got {}", value.len()));
        }
        Ok(check)
    }
}

/// Publishes `value` when the check first passes, and returns once it then keeps failing. As for an
/// instance, a warning counts as a failure but is never the last one.
pub async fn wait_for_failure(check: LocalCheck, term: &Term, value: &str) {
    let times = check.times;
    let published = Address::parse(value).filter(|address| address.port != 0).map(|address| Endpoint {
        host: strip_brackets(address.host).to_owned(),
        port: address.port.into(),
        ..Endpoint::default()
    });
    let check = check.logged(term.name().to_owned(), Vec::from_iter(published));

    // The server reports a leader that stays in this loop.
    while check.clone().run().await.health != Health::Passing {
        tokio::time::sleep(times.every.min(STARTING_INTERVAL)).await;
    }

    // A request without a response may have been applied, so failures count meanwhile.
    let publish = async {
        while let Err(error) = term.proclaim(value).await {
            warn(&format!("cannot publish the value yet: {error}"));
            tokio::time::sleep(STARTING_INTERVAL).await;
        }
        std::future::pending().await
    };

    let count_failures = async {
        let mut failures: u32 = 0;
        let mut started = Instant::now();
        loop {
            tokio::time::sleep(times.every.saturating_sub(started.elapsed())).await;
            started = Instant::now();

            let health = check.clone().run().await.health;
            failures = if health == Health::Passing { 0 } else { failures.saturating_add(1) };
            if health == Health::Critical && failures >= times.failures {
                return;
            }
        }
    };
    tokio::select! {
        () = publish => {}
        () = count_failures => {}
    }
}
