//! The internal subcommand `chart-setup`, with which the Helm chart's Job applies its values.
//!
//! Each user of the chart has its grants in the role `chart:NAME`. That role is created before the
//! user and removed after it, so a run that was interrupted can be repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Parser};
use tenure_client::proto::authpb::UserAddOptions;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::*;
use tenure_client::{Client, Error, Users};
use tenure_state::auth::BUILT_IN_ROLES;
use tonic::Code;

use super::security::grant::Resource;
use super::security::role::{KeyPermission, ensure_exists, grant_permission};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};

const ROLE_PREFIX: &str = "chart:";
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
    /// The chart's last member, which is added unless the cluster has one with this name or peer URL;
    /// those with higher numbers are removed
    #[arg(long, value_name = "NAME=URL", value_parser = parse_member)]
    member: Option<(String, String)>,
    #[command(flatten)]
    endpoints: Endpoints,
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
        loop {
            match self.apply(&self.endpoints.client()?).await {
                Err(failure) if failure.is_temporary() || failure.is_unreachable() => {
                    warn(&format!("retrying: {}", failure.message()));
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result.map(|()| 0),
            }
        }
    }

    async fn apply(&self, client: &Client) -> Result<(), Failure> {
        let foreign = apply_users(&client.users(), &self.users).await?;

        if let Some((name, url)) = &self.member {
            let members = client.members().list().await?;
            let is_surplus = |peer_url: &String| is_later_pod(name, url, peer_url);
            // Remove members whose pods are gone, or the next upgrade could cost the quorum.
            for surplus in members.iter().filter(|member| member.peer_urls.iter().any(is_surplus)) {
                client.members().remove(surplus.id).await?;
                print_line(&format!(
                    "removed the member at {}; delete its claim",
                    surplus.peer_urls.join(",")
                ))?;
            }

            if !members.iter().any(|member| member.name == *name || member.peer_urls.contains(url)) {
                let is_learner = false;
                client.members().add(vec![url.clone()], is_learner).await?;
                print_line(&format!("added member {name}"))?;
            }
        }

        if foreign.is_empty() {
            return print_line("the cluster matches the chart's values");
        }
        Err(Failure::failed(format!(
            "these users were not created by the chart, and stay unchanged: {}; remove each from the values, or \
             hand it over with `tenure role add {ROLE_PREFIX}NAME` and `tenure user grant NAME {ROLE_PREFIX}NAME`",
            foreign.join(", ")
        )))
    }
}

/// Returns whether `peer_url` belongs to a pod of the same StatefulSet as `last`, with a higher number.
fn is_later_pod(last: &str, last_url: &str, peer_url: &str) -> bool {
    let Some((prefix, Ok(number))) =
        last.rsplit_once('-').map(|(prefix, number)| (prefix, number.parse::<u8>()))
    else {
        return false;
    };
    (number..u8::MAX)
        .any(|number| peer_url == last_url.replacen(last, &format!("{prefix}-{}", number + 1), 1))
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

fn parse_member(text: &str) -> Result<(String, String), &'static str> {
    let (name, url) = text.split_once('=').ok_or("expected NAME=URL")?;
    Ok((name.to_owned(), url.to_owned()))
}
