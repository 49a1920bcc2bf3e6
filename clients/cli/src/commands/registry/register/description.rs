//! The flags that describe one instance, on the command line or in a file, and their validation.

use std::fmt;
use std::net::Ipv6Addr;
use std::time::Duration;

use clap::{Args, Command, Id};
use tenure_client::{Instance, whole_seconds};
use tenure_health::strip_brackets;
use tenure_proto::tenure::v1::{Endpoint, HealthCheck, RegisterRequest, Registration};
use tenure_recipes::registry::validate_registration;

use crate::commands::registry::health_check::{Checks, LocalCheck};
use crate::output::warn;
use crate::{duration, labels};

#[derive(Args)]
pub struct Description {
    /// Name of the service
    #[arg(required = true)]
    service: Option<String>,
    /// Instance ID, unique within the service [default: HOST:PORT, or HOSTNAME:PORT if --host is
    /// not set]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Host to advertise [default: the address by which this machine reaches the cluster]
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    host: Option<String>,
    /// Port to advertise; repeat it for several endpoints; the first is the default
    #[arg(long, value_name = "[NAME=][HOST:]PORT", value_parser = parse_port, required = true)]
    port: Vec<Port>,
    /// Label for filtering lookups; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Label without a value, as in the DNS name TAG.web.service.tenure; repeatable, or separated
    /// by commas
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// The tags are the items of a list, so commas do not separate them.
    #[arg(skip)]
    pub has_tag_list: bool,
    /// Version of the instance, for filtering lookups
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    version: String,
    /// Zone of the instance, for filtering lookups
    #[arg(long, value_name = "ZONE", default_value = "", hide_default_value = true)]
    zone: String,
    /// Relative load-balancing weight
    #[arg(long, value_name = "N", default_value_t = 100)]
    weight: u16,
    /// Time without a heartbeat after which the instance is marked as lost [default: that of the
    /// service's policy, or 15s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    checks: Checks,
    /// Register an external instance that the members health-check, without running a command
    #[arg(long, requires = "host", conflicts_with = "check_failures")]
    remote: bool,
}

/// Returns a parser for the flags of one instance.
pub fn command() -> Command {
    Description::augment_args(Command::new("instance").no_binary_name(true).disable_help_flag(true))
}

pub fn argument_ids() -> Vec<Id> {
    command().get_arguments().map(|argument| argument.get_id().clone()).collect()
}

/// A value of `--port`.
#[derive(Clone, Debug, PartialEq)]
struct Port {
    name: String,
    host: Option<String>,
    number: u16,
}

/// Parses `[NAME=][HOST:]PORT`.
fn parse_port(text: &str) -> Result<Port, String> {
    let (name, address) = text.split_once('=').unwrap_or(("", text));
    let (host, number) = match address.rsplit_once(':') {
        Some((host, _)) if host.parse::<u16>().is_ok() => {
            return Err("expected only the port that clients use, such as that of a container's host".into());
        }
        Some((host, number)) => (Some(parse_host(host)?), number),
        None => (None, address),
    };

    let number =
        number.parse().map_err(|_| "expected a port from 1 to 65535, such as 8080 or metrics=9100")?;
    Ok(Port { name: name.to_owned(), host, number })
}

/// Accepts a host name or an IP address, and rejects a URL or a host with a port.
fn parse_host(text: &str) -> Result<String, String> {
    // An IPv6 address may name its interface after a percent sign.
    let is_ipv6 = strip_brackets(text).split('%').next().is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    let is_name_character = |character: char| character.is_alphanumeric() || "._-".contains(character);
    let is_name_or_ipv4 = !text.is_empty() && text.chars().all(is_name_character);
    if is_ipv6 || is_name_or_ipv4 {
        return Ok(text.to_owned());
    }
    Err("expected a host name or an IP address, without a scheme or a port".to_owned())
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or("expected KEY=VALUE; for a label without a value, use --tag")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// A validated instance that is ready to be registered.
#[derive(Clone)]
pub struct Planned {
    /// An endpoint's host is empty if this machine's address is to be used.
    pub registration: Registration,
    pub local_check: Option<LocalCheck>,
    pub remote_check: Option<HealthCheck>,
}

impl Description {
    /// Validates the flags, and reads the files that they name.
    pub fn plan(&self) -> Result<Planned, String> {
        let first = self.port.first().ok_or("an instance needs a port")?;
        for (index, port) in self.port.iter().enumerate() {
            if self.port[..index].iter().any(|earlier| earlier.name == port.name) {
                return Err(format!("port {} needs a unique name, such as metrics={0}", port.number));
            }
        }

        let host_of = |port: &Port| port.host.clone().or_else(|| self.host.clone());
        let endpoints = self.port.iter().map(|port| Endpoint {
            name: port.name.clone(),
            host: strip_brackets(&host_of(port).unwrap_or_default()).to_owned(),
            port: port.number.into(),
            ..Endpoint::default()
        });
        // The hostname outlasts a change of this machine's address, so it identifies the instance.
        let default_id = || format!("{}:{}", host_of(first).unwrap_or_else(labels::hostname), first.number);
        // A tag is a label with an empty value.
        let tags = self
            .tag
            .iter()
            .flat_map(|text| self.split_tags(text))
            .map(|tag| (tag.trim().to_owned(), String::new()));
        let registration = Registration {
            service: self.service.clone().unwrap_or_default(),
            id: self.id.clone().unwrap_or_else(default_id),
            incarnation: duration::now_unix_ms().max(1),
            endpoints: endpoints.collect(),
            labels: tags.chain(self.label.iter().cloned()).collect(),
            version: self.version.clone(),
            zone: self.zone.clone(),
            weight: Some(self.weight.into()),
            ttl_s: self.ttl.map_or(0, whole_seconds),
            remote: self.remote,
            ..Registration::default()
        };

        for (field, text) in [("service name", &registration.service), ("ID", &registration.id)] {
            if text.trim() != text {
                warn(&format!("the {field} {text:?} starts or ends with whitespace, which is part of it"));
            }
        }

        // Without --host, check loopback, as the service might listen only there.
        let check_host = host_of(first).unwrap_or_else(|| "127.0.0.1".to_owned());
        let check_host = strip_brackets(&check_host);
        if self.remote {
            let remote_check = self.checks.remote(check_host, first.number)?;
            Ok(Planned { registration, local_check: None, remote_check })
        } else {
            let local_check = self.checks.local(check_host, first.number)?;
            Ok(Planned { registration, local_check, remote_check: None })
        }
    }

    fn split_tags<'a>(&self, text: &'a str) -> Vec<&'a str> {
        if self.has_tag_list {
            return vec![text];
        }

        if text.split_once('=').is_some_and(|(_, value)| value.contains(',')) {
            warn(&format!("{text:?} is split into several tags; use a label for a value with commas"));
        }
        text.split(',').collect()
    }
}

/// The identity of an instance.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub service: String,
    pub id: String,
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} of {}", self.id, self.service)
    }
}

impl Planned {
    pub fn name(&self) -> Name {
        Name { service: self.registration.service.clone(), id: self.registration.id.clone() }
    }

    /// Returns whether the health of `other` also applies to this instance.
    pub fn has_same_check(&self, other: &Planned) -> bool {
        let address = |plan: &Planned| {
            plan.registration.endpoints.first().map(|first| (first.host.clone(), first.port))
        };
        self.local_check == other.local_check && address(self) == address(other)
    }

    pub fn has_same_description(&self, other: &Planned) -> bool {
        let incarnation = other.registration.incarnation;
        Registration { incarnation, ..self.registration.clone() } == other.registration
    }

    /// Returns a copy in which every endpoint has a host.
    pub fn with_default_host(&self, host: &str) -> Planned {
        let mut plan = self.clone();
        for endpoint in plan.registration.endpoints.iter_mut().filter(|endpoint| endpoint.host.is_empty()) {
            host.clone_into(&mut endpoint.host);
        }
        plan
    }

    pub fn needs_host(&self) -> bool {
        self.registration.endpoints.iter().any(|endpoint| endpoint.host.is_empty())
    }

    /// Applies the limits of the server, so that a file is rejected before any of it is registered.
    pub fn check_limits(&self) -> Result<(), String> {
        let registration = self.with_default_host(&labels::hostname()).registration;
        let request = RegisterRequest { registration: Some(registration), ..RegisterRequest::default() };
        validate_registration(&request).map(drop).map_err(|refusal| refusal.to_string())
    }

    /// Adds the description and the check to the client's builder for this instance.
    pub fn describe(&self, instance: Instance) -> Instance {
        let Registration { endpoints, labels, version, zone, weight, ttl_s, .. } = self.registration.clone();
        // Ports and weights were validated, so this never saturates.
        let to_u16 = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);

        let mut instance = instance.version(version).zone(zone).weight(to_u16(weight.unwrap_or_default()));
        if ttl_s > 0 {
            instance = instance.ttl(Duration::from_secs(ttl_s.unsigned_abs()));
        }
        for Endpoint { name, host, port, .. } in endpoints {
            instance = instance.endpoint(name, host, to_u16(port));
        }
        for (key, value) in labels {
            instance = instance.label(key, value);
        }

        match self.local_check.clone() {
            Some(check) => {
                check.attach(instance, self.name().to_string(), self.registration.endpoints.clone())
            }
            None => instance,
        }
    }
}
