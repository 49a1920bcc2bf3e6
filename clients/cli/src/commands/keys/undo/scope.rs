//! Determines which keys `tenure undo` examines, and which of them it may write.

use tenure_client::proto::authpb::Permission;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::{AuthRoleGetRequest, AuthStatusRequest, AuthUserGetRequest};
use tenure_client::{Client, Error, end_of_prefix};
use tenure_proto::range::key_after;
use tenure_recipes::ROOT;
use tenure_recipes::registry::projection_prefix;

use crate::failure::Failure;
use crate::output::{self, warn};
use crate::pages;

/// The range end that stands for "no upper limit" in etcd's API.
const UNBOUNDED: &[u8] = &[0];
/// The smallest valid key.
const FIRST_KEY: &[u8] = &[0];

/// A half-open range of keys, with an end as in etcd's API.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Range {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl Range {
    fn from_prefix(prefix: &[u8]) -> Range {
        Range { start: prefix.max(FIRST_KEY).to_vec(), end: end_of_prefix(prefix).to_vec() }
    }

    fn from_permission(permission: &Permission) -> Range {
        let start = permission.key.to_vec();
        let is_single_key = permission.range_end.is_empty();
        let end = if is_single_key { key_after(&start) } else { permission.range_end.to_vec() };
        Range { start, end }
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end == UNBOUNDED || key < &self.end[..]
    }

    fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && self.ends_after(key)
    }

    fn intersect(&self, other: &Range) -> Option<Range> {
        let start = (&self.start).max(&other.start).clone();
        let other_ends_first = other.end != UNBOUNDED && self.ends_after(&other.end);
        let end = if other_ends_first { &other.end } else { &self.end }.clone();

        let range = Range { start, end };
        range.ends_after(&range.start).then_some(range)
    }
}

pub struct Scope {
    /// The readable parts of the prefix without the internal keys, in order and disjoint.
    pub ranges: Vec<Range>,
    /// `None` if the user may write all keys.
    writable: Option<Vec<Range>>,
    /// Key prefixes that the registry maintains.
    projected: Vec<Vec<u8>>,
}

impl Scope {
    /// Reads the user's permissions and the registry's projections. Fails if no key with `prefix`
    /// can be examined.
    pub async fn read(client: &Client, prefix: &[u8]) -> Result<Scope, Failure> {
        let (internal_start, internal_end) = ROOT.below(&[]);
        let ordinary = [
            Range { start: FIRST_KEY.to_vec(), end: internal_start },
            Range { start: internal_end, end: UNBOUNDED.to_vec() },
        ];
        let requested = intersect_all(&ordinary, &[Range::from_prefix(prefix)]);
        if requested.is_empty() {
            return Err(Failure::failed(
                "keys below /_tenure/ belong to Tenure's services and cannot be reverted",
            ));
        }

        let mut scope = Scope { ranges: requested.clone(), writable: None, projected: Vec::new() };
        if let Some((user, permissions)) = read_permissions(client).await? {
            let ranges_except = |excluded: Type| {
                let granted = permissions.iter().filter(|permission| permission.perm_type() != excluded);
                union(granted.map(Range::from_permission).collect())
            };
            // Exclude by type, so that a read-write permission counts for both.
            let readable = ranges_except(Type::Write);
            let writable = ranges_except(Type::Read);
            scope.ranges = intersect_all(&requested, &readable);
            scope.writable = Some(writable);

            if scope.ranges.is_empty() {
                return Err(Failure::failed(format!(
                    "permission denied: {user} may not read any key with the prefix \"{}\"; `tenure whoami` \
                     shows this user's permissions",
                    output::escape_bytes(prefix)
                )));
            }
            if scope.ranges != requested {
                warn(&format!("examining only the keys that {user} may read"));
            }
        }

        scope.projected = read_projected_prefixes(client).await?;
        Ok(scope)
    }

    pub fn is_writable(&self, key: &[u8]) -> bool {
        self.writable.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(key)))
    }

    pub fn is_projected(&self, key: &[u8]) -> bool {
        self.projected.iter().any(|prefix| key.starts_with(prefix))
    }
}

fn intersect_all(left: &[Range], right: &[Range]) -> Vec<Range> {
    left.iter().flat_map(|range| right.iter().filter_map(|other| range.intersect(other))).collect()
}

/// Sorts ranges and joins those that overlap or touch.
fn union(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort();
    let mut joined: Vec<Range> = Vec::new();

    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.ends_after(&range.start) || last.end == range.start => {
                if last.end != UNBOUNDED && range.ends_after(&last.end) {
                    last.end = range.end;
                }
            }
            _ => joined.push(range),
        }
    }
    joined
}

/// Returns the user's name and permissions, or `None` if no restriction is known. The server checks
/// every request in either case.
async fn read_permissions(client: &Client) -> Result<Option<(String, Vec<Permission>)>, Error> {
    let users = client.users();
    match users.status(AuthStatusRequest {}).await {
        Ok(status) if status.enabled => {}
        Ok(_) | Err(Error::Refused { .. }) => return Ok(None),
        Err(error) => return Err(error),
    }

    let Some(name) = users.whoami().await? else { return Ok(None) };
    let roles = users.get(AuthUserGetRequest { name: name.clone() }).await?.roles;
    if roles.iter().any(|role| role == "root") {
        return Ok(None);
    }

    let mut permissions = Vec::new();
    for role in roles {
        let response = users.role(AuthRoleGetRequest { role }).await?;
        permissions.extend(response.perm);
    }
    Ok(Some((name, permissions)))
}

/// Returns the key prefixes of all projections. Finds none if the server is etcd, or if the user
/// may not list services.
async fn read_projected_prefixes(client: &Client) -> Result<Vec<Vec<u8>>, Error> {
    let services = match pages::services(client, "").await {
        Err(Error::Refused { code, .. }) if code != tonic::Code::ResourceExhausted => return Ok(Vec::new()),
        result => result?.0,
    };
    let policies = services.iter().flat_map(|service| &service.policy);
    Ok(policies.flat_map(|policy| &policy.projections).filter_map(projection_prefix).collect())
}
