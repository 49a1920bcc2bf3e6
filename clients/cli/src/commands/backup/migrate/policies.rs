//! Copies the policies of locks, elections and services from one Tenure cluster to another. They
//! are read from the internal keys, and written through their services.

use std::collections::BTreeMap;

use prost::Message;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, Error};
use tenure_recipes::ROOT;

use super::retry::with_retries;
use super::rules::{CopyError, Existing};
use super::source::Source;
use crate::failure::Failure;
use crate::output::print_line;
use crate::pages;

const SUBJECT: &str = "policies";
#[derive(Clone, PartialEq)]
enum Policy {
    Lock(LockPolicy),
    Election(ElectionPolicy),
    Service(ServicePolicy),
}

impl Policy {
    /// Returns the default policy of the same kind.
    fn reset(&self) -> Policy {
        match self {
            Policy::Lock(_) => Policy::Lock(LockPolicy::default()),
            Policy::Election(_) => Policy::Election(ElectionPolicy::default()),
            Policy::Service(_) => Policy::Service(ServicePolicy::default()),
        }
    }
}

/// Policies other than the default, by kind and name.
type Policies = BTreeMap<(&'static str, String), Policy>;

pub struct PolicyCopy {
    source: Source,
    target: Client,
    existing: Existing,
    /// The source's policies at the last copy.
    copied: Policies,
}

impl PolicyCopy {
    pub fn new(source: Source, target: Client, existing: Existing) -> PolicyCopy {
        PolicyCopy { source, target, existing, copied: Policies::new() }
    }

    /// Fails if a copy would overwrite a policy of the target without the operator's consent.
    pub async fn check_target(&self) -> Result<(), CopyError> {
        let source = self.read_source().await?;
        if self.existing != Existing::Refuse || source.is_empty() {
            return Ok(());
        }

        let target = self.read_target().await?;
        match source.iter().find(|(id, policy)| target.get(id).is_some_and(|other| other != *policy)) {
            None => Ok(()),
            Some(((kind, name), _)) => Err(CopyError::Failed(Failure::failed(format!(
                "the {kind} {name} has a different policy at the target; nothing was written. Use --again or \
                 --keep-others to overwrite it"
            )))),
        }
    }

    /// Writes the policies that differ, and verifies them. Policies that only the target has are
    /// kept, unless an earlier call copied them.
    pub async fn copy(&mut self) -> Result<(), CopyError> {
        let source = self.read_source().await?;

        // Reset the policies of the previous copy, unless the source still has them.
        let mut wanted: Policies =
            self.copied.iter().map(|(id, policy)| (id.clone(), policy.reset())).collect();
        wanted.extend(source.clone());
        if wanted.is_empty() {
            return Ok(());
        }

        let target = self.read_target().await?;
        let outdated = differing(&wanted, &target);
        for ((_, name), policy) in &outdated {
            let written = with_retries(|| write(&self.target, name, policy)).await;
            written.map_err(|error| CopyError::from_target(SUBJECT, error))?;
        }

        if !outdated.is_empty() {
            // Read the policies back, because an earlier release drops unknown fields.
            let stored = self.read_target().await?;
            if let Some((kind, name)) = differing(&wanted, &stored).keys().next() {
                return Err(CopyError::Failed(Failure::failed(format!(
                    "the policy of the {kind} {name} differs on the target after the copy; upgrade the target \
                     cluster and rerun with --again"
                ))));
            }
            print_line(&format!("policies {}; written {}", source.len(), outdated.len()))?;
        }
        self.copied = source;
        Ok(())
    }

    async fn read_source(&self) -> Result<Policies, Failure> {
        match &self.source {
            Source::Live(client) => Ok(read(client).await?),
            Source::File(_) => Ok(Policies::new()),
        }
    }

    async fn read_target(&self) -> Result<Policies, CopyError> {
        read(&self.target).await.map_err(|error| CopyError::from_target(SUBJECT, error))
    }
}

/// Returns the policies of `wanted` that are not in effect according to `actual`.
fn differing(wanted: &Policies, actual: &Policies) -> Policies {
    let mut differing = wanted.clone();
    differing.retain(|id, policy| *policy != actual.get(id).cloned().unwrap_or_else(|| policy.reset()));
    differing
}

/// Reads all policies of a cluster, from the keys that docs/reference/key-layout.md lists. Omits policies
/// that equal the default.
async fn read(client: &Client) -> Result<Policies, Error> {
    let mut policies = Policies::new();

    for directory in ["lock", "elections", "services"] {
        let (start, end) = ROOT.below(&[directory]);
        for pair in with_retries(|| pages::keys(client, start.clone(), &end)).await? {
            let segments = ROOT.segments(&pair.key).unwrap_or_default();
            if let Some((id, policy)) = decode(&segments, &pair.value)
                && policy != policy.reset()
            {
                policies.insert(id, policy);
            }
        }
    }
    Ok(policies)
}

/// Returns `None` if the key with these segments does not hold a policy.
fn decode(segments: &[String], value: &[u8]) -> Option<((&'static str, String), Policy)> {
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    let (kind, name, policy) = match segments[..] {
        ["lock", name, "policy"] => ("lock", name, Policy::Lock(Message::decode(value).ok()?)),
        ["elections", name] => ("election", name, Policy::Election(Message::decode(value).ok()?)),
        ["services", name] => ("service", name, Policy::Service(Message::decode(value).ok()?)),
        _ => return None,
    };
    Some(((kind, name.to_owned()), policy))
}

async fn write(client: &Client, name: &str, policy: &Policy) -> Result<(), Error> {
    let admin = client.admin();
    let name = name.to_owned();

    match policy.clone() {
        Policy::Lock(policy) => {
            admin.lock_policy(LockPolicyRequest { name, set: Some(policy) }).await.map(drop)
        }
        Policy::Election(policy) => {
            admin.election_policy(ElectionPolicyRequest { name, set: Some(policy) }).await.map(drop)
        }
        Policy::Service(policy) => {
            let request = SetServicePolicyRequest { service: name, policy: Some(policy), if_revision: 0 };
            admin.set_service_policy(request).await.map(drop)
        }
    }
}
