//! The internal subcommands of the Helm chart: `chart-setup` applies its values, and `chart-copy`
//! brings this binary into the image that copies backups.
//!
//! Each user of the chart has its grants in the role `chart:NAME`. That role is created before the
//! user and removed after it, so a run that was interrupted can be repeated.
//!
//! The empty role `chart-members:N` records that the cluster has had the members of the first N pods.
//! If one of those is missing, an operator has removed it. Unlike a key, a role is out of the
//! applications' reach, and can be written while the store is full.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser};
use tenure_client::proto::authpb::UserAddOptions;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::*;
use tenure_client::{Client, Error, Users};
use tenure_state::auth::BUILT_IN_ROLES;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Code;

use super::security::grant::Resource;
use super::security::role::{KeyPermission, ensure_exists, grant_permission};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};

const ROLE_PREFIX: &str = "chart:";
const RECORD_PREFIX: &str = "chart-members:";
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The grants of each user.
type Permissions = BTreeMap<String, Grants>;

#[derive(Clone, Default)]
struct Grants {
    /// These have distinct key ranges.
    permissions: Vec<KeyPermission>,
    built_in_roles: Vec<&'static str>,
}

#[derive(Args)]
pub struct ChartSetup {
    /// All users of the chart with their grants, such as {"app": ["lock jobs/", "role tenure:operator"]}
    #[arg(long, value_name = "JSON", value_parser = parse_users)]
    users: Permissions,
    /// The chart's last pod. The members of new pods are added, and those with higher numbers removed
    #[arg(long, value_name = "NAME=URL", value_parser = parse_pods)]
    member: Option<Pods>,
    /// Do nothing unless this file exists. The chart sets the variable, which the image of 0.8.0 ignores
    #[arg(long, value_name = "FILE", env = "TENURE_CHART_IF_EXISTS")]
    if_exists: Option<PathBuf>,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// The pods that the chart's StatefulSet should have.
#[derive(Clone)]
struct Pods {
    prefix: String,
    last: u8,
    last_url: String,
}

impl Pods {
    fn name(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    fn peer_url(&self, number: u8) -> String {
        self.last_url.replacen(&self.name(self.last), &self.name(number), 1)
    }

    /// Returns whether `member` belongs to a pod beyond the last one.
    fn is_surplus(&self, member: &Member) -> bool {
        (self.last + 1..=u8::MAX).any(|number| member.peer_urls.contains(&self.peer_url(number)))
    }
}

/// The arguments of `tenure grant` after the user.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct GrantLine {
    #[command(flatten)]
    resource: Resource,
}

impl ChartSetup {
    /// Applies the values, and waits for the cluster without a time limit.
    pub async fn run(self) -> Result<u8, Failure> {
        if let Some(file) = self.if_exists.as_ref().filter(|file| !file.exists()) {
            print_line(&format!("nothing to apply, because {} does not exist", file.display()))?;
            return Ok(0);
        }

        // A container's first process ignores SIGTERM by default, and would keep applying outdated values.
        let mut terminate = signal(SignalKind::terminate()).map_err(Failure::failed)?;
        tokio::select! {
            biased;
            _ = terminate.recv() => Err(Failure::failed("stopped before the values were applied")),
            result = self.apply_with_retries() => result.map(|()| 0),
        }
    }

    async fn apply_with_retries(&self) -> Result<(), Failure> {
        loop {
            match self.apply(&self.endpoints.client()?).await {
                Err(failure) if failure.is_temporary() || failure.is_unreachable() => {
                    warn(&format!("retrying: {}", failure.message()));
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn apply(&self, client: &Client) -> Result<(), Failure> {
        let foreign = apply_users(&client.users(), &self.users).await?;

        if let Some(pods) = &self.member {
            apply_members(client, pods).await?;
        }

        if foreign.is_empty() {
            return print_line("the chart's values are applied");
        }
        Err(Failure::failed(format!(
            "these users were not created by the chart, and stay unchanged: {}; remove each from the values, or \
             hand it over with `tenure role add {ROLE_PREFIX}NAME` and `tenure user grant NAME {ROLE_PREFIX}NAME`",
            foreign.join(", ")
        )))
    }
}

/// Copies this binary to `path`, because the image has no `cp`.
pub fn copy_binary(path: &Path) -> Result<u8, Failure> {
    std::env::current_exe()
        .and_then(|binary| std::fs::copy(binary, path))
        .map_err(|error| Failure::failed(format!("cannot copy tenure to {}: {error}", path.display())))?;
    Ok(0)
}

/// Adds the members of new pods, and removes those whose pods are gone.
async fn apply_members(client: &Client, pods: &Pods) -> Result<(), Failure> {
    let users = client.users();
    let members = client.members().list().await?;
    let roles = users.roles(AuthRoleListRequest {}).await?.roles;
    let records: Vec<u8> =
        roles.iter().filter_map(|role| role.strip_prefix(RECORD_PREFIX)?.parse().ok()).collect();

    // Without a record, only the last pod can be new.
    let first_new = records.iter().copied().min().unwrap_or(pods.last);
    for number in 0..=pods.last {
        let name = pods.name(number);
        let url = pods.peer_url(number);
        if members.iter().any(|member| member.name == name || member.peer_urls.contains(&url)) {
            continue;
        }

        if number < first_new {
            warn(&format!(
                "{name} was removed by hand, and is not added back; lower the value `members`, or run \
                 `tenure member add {name} --peer-urls {url}` and delete its claim and pod"
            ));
        } else {
            let is_learner = false;
            client.members().add(vec![url], is_learner).await?;
            print_line(&format!("added member {name}"))?;
        }
    }

    // The record follows additions and precedes removals, so an interruption never looks like an operator.
    let count = pods.last + 1;
    if !records.contains(&count) {
        ensure_exists(&users, &format!("{RECORD_PREFIX}{count}")).await?;
    }
    for outdated in records.into_iter().filter(|record| *record != count) {
        users.remove_role(AuthRoleDeleteRequest { role: format!("{RECORD_PREFIX}{outdated}") }).await?;
    }

    // A rollback and `helm template` delete a pod without the chart's checks. Its member would count
    // against the quorum at the next upgrade.
    for surplus in members.iter().filter(|member| pods.is_surplus(member)) {
        client.members().remove(surplus.id).await?;
        print_line(&format!("removed the member at {}; delete its claim", surplus.peer_urls.join(",")))?;
    }
    Ok(())
}

/// Adds, changes and removes the chart's users. Returns the wanted users that it does not own.
async fn apply_users<'a>(users: &Users, wanted: &'a Permissions) -> Result<Vec<&'a str>, Failure> {
    let existing = users.list(AuthUserListRequest {}).await?.users;
    let roles = users.roles(AuthRoleListRequest {}).await?.roles;

    let mut owned = Vec::new();
    for role in roles {
        let Some(name) = role.strip_prefix(ROLE_PREFIX).map(str::to_owned) else { continue };
        // Disown a user that has only other roles: an operator has removed it and added it again.
        let is_owned = existing.contains(&name) && {
            let held = users.get(AuthUserGetRequest { name: name.clone() }).await?.roles;
            held.is_empty() || held.contains(&role)
        };

        if wanted.contains_key(&name) {
            owned.extend(is_owned.then_some(name));
            continue;
        }
        if is_owned {
            users.remove(AuthUserDeleteRequest { name: name.clone() }).await?;
            print_line(&format!("removed user {name}"))?;
        }
        users.remove_role(AuthRoleDeleteRequest { role }).await?;
    }

    let mut foreign = Vec::new();
    for (name, grants) in wanted {
        let is_new = !existing.contains(name);
        if !is_new && !owned.contains(name) {
            foreign.push(name.as_str());
            continue;
        }

        let role = format!("{ROLE_PREFIX}{name}");
        set_permissions(users, &role, &grants.permissions).await?;
        if is_new {
            let options = Some(UserAddOptions { no_password: true });
            users.add(AuthUserAddRequest { name: name.clone(), options, ..Default::default() }).await?;
            print_line(&format!("added user {name}"))?;
        }
        users.grant_role(AuthUserGrantRoleRequest { user: name.clone(), role }).await?;
        set_built_in_roles(users, name, &grants.built_in_roles).await?;
    }
    Ok(foreign)
}

/// Gives a user exactly these of the built-in roles.
async fn set_built_in_roles(users: &Users, name: &str, wanted: &[&str]) -> Result<(), Failure> {
    let held = users.get(AuthUserGetRequest { name: name.to_owned() }).await?.roles;
    for role in BUILT_IN_ROLES.map(str::to_owned) {
        match (held.contains(&role), wanted.contains(&role.as_str())) {
            (true, false) => {
                _ = users.revoke_role(AuthUserRevokeRoleRequest { name: name.to_owned(), role }).await?
            }
            (false, true) => {
                match users.grant_role(AuthUserGrantRoleRequest { user: name.to_owned(), role }).await {
                    // The feature level rises once the rollout has replaced the last member.
                    Err(Error::Refused { code: Code::FailedPrecondition, text, .. }) => {
                        return Err(Failure::unreachable(text));
                    }
                    result => _ = result?,
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Gives a role exactly these permissions. Adds write access first and withdraws it last, because a
/// holder loses its lock as soon as no permission covers it.
async fn set_permissions(users: &Users, role: &str, wanted: &[KeyPermission]) -> Result<(), Failure> {
    ensure_exists(users, role).await?;
    let present = users.role(AuthRoleGetRequest { role: role.to_owned() }).await?.perm;

    for permission in wanted.iter().filter(|permission| !present.contains(permission)) {
        grant_permission(users, role, permission.clone()).await?;
    }
    for old in present.into_iter().filter(|old| !wanted.iter().any(|new| has_same_range(old, new))) {
        let revoke =
            AuthRoleRevokePermissionRequest { role: role.to_owned(), key: old.key, range_end: old.range_end };
        users.revoke_permission(revoke).await?;
    }
    Ok(())
}

fn has_same_range(a: &KeyPermission, b: &KeyPermission) -> bool {
    a.key == b.key && a.range_end == b.range_end
}

/// Parses the users. Of a user's permissions, those with write access come first.
fn parse_users(json: &str) -> Result<Permissions, String> {
    let users: BTreeMap<String, Vec<String>> =
        serde_json::from_str(json).map_err(|error| error.to_string())?;

    let mut parsed = Permissions::new();
    for (name, lines) in users {
        let mut permissions = Vec::new();
        let mut built_in_roles = Vec::new();
        for line in lines {
            if let Some(role) =
                BUILT_IN_ROLES.into_iter().find(|role| line.split_whitespace().eq(["role", role]))
            {
                built_in_roles.push(role);
                continue;
            }
            let grant = GrantLine::try_parse_from(line.split_whitespace())
                .map_err(|error| format!("cannot parse the grant {line:?} of {name}: {}", error.kind()))?;
            permissions.extend(grant.resource.permissions());
        }
        permissions.sort_by_key(|permission| permission.perm_type() == Type::Read);

        // Keep the first permission for each range, because a role can have only one.
        let distinct =
            &mut parsed.entry(name).or_insert(Grants { built_in_roles, ..Grants::default() }).permissions;
        for permission in permissions {
            if !distinct.iter().any(|other| has_same_range(other, &permission)) {
                distinct.push(permission);
            }
        }
    }
    Ok(parsed)
}

fn parse_pods(text: &str) -> Result<Pods, &'static str> {
    let (name, url) = text.split_once('=').ok_or("expected NAME=URL")?;
    let (prefix, number) = name.rsplit_once('-').ok_or("expected a name such as tenure-2")?;
    let last =
        number.parse().ok().filter(|last| *last < u8::MAX).ok_or("expected a pod's number below 255")?;
    if !url.contains(name) {
        return Err("expected the name in the URL");
    }
    Ok(Pods { prefix: prefix.to_owned(), last, last_url: url.to_owned() })
}
