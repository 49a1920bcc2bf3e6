//! The `member` subcommands, which manage the cluster membership.

mod replace;

use std::time::Duration;

use clap::{Args, Subcommand};
use futures::future::join_all;
use serde_json::json;
use tenure_client::proto::etcdserverpb::Member as MemberInfo;
use tenure_client::proto::etcdserverpb::{MemberListRequest, MemberListResponse};
use tenure_client::{Client, Error};
use tenure_data::urls::Address;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tonic::Response;

use crate::commands::Query;
use crate::commands::diagnosis::doctor;
use crate::connection::{Endpoints, describe_waiting};
use crate::failure::Failure;
use crate::output::table::{Column, Table};
use crate::output::{self, print_line, warn};

/// Time limit for each call that reads a member's own list.
const OWN_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Advice after each change of the members or their addresses.
const UPDATE_LISTS: &str = "after the last change, update --initial-cluster on all members, because a restore \
                            depends on it; `tenure doctor` prints the value";

const MEMBERS: Table<MemberInfo> = Table(&[
    Column::both("ID", "id", |member| output::hex(member.id)),
    Column::text("NAME", |member| json!(if member.name.is_empty() { "(not started)" } else { &member.name })),
    Column::both("PEER-URLS", "peerUrls", |member| json!(member.peer_urls)),
    Column::both("CLIENT-URLS", "clientUrls", |member| json!(member.client_urls)),
    Column::text("ROLE", |member| json!(if member.is_learner { "learner" } else { "voter" })),
    Column::json("name", |member| json!(member.name)),
    Column::json("learner", |member| json!(member.is_learner)),
]);

#[derive(Subcommand)]
pub enum Member {
    /// List the cluster members
    #[command(visible_alias = "list")]
    Ls(Query),
    /// Add a member and print the command that starts it
    Add(Add),
    /// Remove a member
    Remove(MemberArgs),
    /// Replace a member that has lost its data: remove it and add it again
    Replace(replace::Replace),
    /// Change a member's peer URLs
    Update(Update),
    /// Promote a learner to a voting member
    Promote(MemberArgs),
}

#[derive(Args)]
pub struct Add {
    /// The new member's name
    name: String,
    /// Comma-separated peer URLs of the new member
    #[arg(long, value_name = "URL,...", value_delimiter = ',', required = true, value_parser = parse_peer_url)]
    peer_urls: Vec<String>,
    /// Add the member as a non-voting learner
    #[arg(long)]
    learner: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Update {
    /// Name or ID of the member, as shown by `tenure member ls`
    member: String,
    /// New peer URLs, separated by commas
    #[arg(long, value_name = "URL,...", value_delimiter = ',', required = true, value_parser = parse_peer_url)]
    peer_urls: Vec<String>,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct MemberArgs {
    /// Name or ID of the member, as shown by `tenure member ls`
    member: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Checks a peer URL, because the server's refusal does not say what is wrong.
fn parse_peer_url(text: &str) -> Result<String, String> {
    if !text.contains("://") {
        return Err(format!("the scheme is missing; use http://{text} or https://{text}"));
    }
    Ok(text.to_owned())
}

impl Member {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Member::Ls(ls) => MEMBERS.list(&list(&ls.endpoints).await?).print(ls.output.format),
            Member::Add(add) => {
                for problem in doctor::find_stale_addresses(&add.endpoints).await {
                    warn(&problem);
                }

                let peer_urls = add.peer_urls.join(",");
                let (added, members) =
                    add.endpoints.client()?.members().add(add.peer_urls, add.learner).await?;
                if let Some(warning) = name_conflict(&members, added, &add.name) {
                    warn(&warning);
                }
                if let Some(warning) = loopback_conflict(&members, added) {
                    warn(&warning);
                }
                warn(UPDATE_LISTS);

                let cluster = initial_cluster(&members, added, &add.name);
                print_line(&format!(
                    "member {added:x} added; start it with this command, adding --listen-client-urls and \
                     --advertise-client-urls:\n  tenured --name {} --listen-peer-urls {peer_urls} \
                     --initial-advertise-peer-urls {peer_urls} --initial-cluster {cluster} \
                     --initial-cluster-state existing",
                    add.name
                ))
            }
            Member::Remove(args) => {
                let client = args.endpoints.client()?;
                let id = resolve_id(&client, &args.member).await?;
                client.members().remove(id).await?;
                warn(UPDATE_LISTS);
                print_line("removed")
            }
            Member::Replace(replace) => replace.run().await,
            Member::Update(update) => {
                let client = update.endpoints.client()?;
                let id = resolve_id(&client, &update.member).await?;
                client.members().update(id, update.peer_urls).await?;
                warn(UPDATE_LISTS);
                print_line("updated")
            }
            Member::Promote(args) => {
                let client = args.endpoints.client()?;
                let id = resolve_id(&client, &args.member).await?;
                client.members().promote(id).await?;
                print_line("promoted")
            }
        }
    }
}

/// Returns the members as a quorum confirms them. If none does in time, warns and returns the own
/// list of the first endpoint that has one.
pub async fn list(endpoints: &Endpoints) -> Result<Vec<MemberInfo>, Failure> {
    let error = match endpoints.client()?.members().list().await {
        Err(error @ (Error::Unavailable(_) | Error::Unknown(_))) => error,
        result => return Ok(result?),
    };

    let responses = join_all(endpoints.addresses().map(|address| own_list(endpoints, address))).await;
    let mut lists = endpoints.addresses().zip(responses).filter_map(|(address, list)| Some((address, list?)));
    let (address, response) = lists.next().ok_or(error)?;

    warn(&format!("no quorum has confirmed the member list; that of {address} may be outdated"));
    if let Some(reason) = response.metadata().get("tenure-waiting") {
        warn(&describe_waiting(address, &String::from_utf8_lossy(reason.as_bytes())));
    }
    Ok(response.into_inner().members)
}

/// Fetches the list that one member knows, which needs no quorum.
async fn own_list(endpoints: &Endpoints, address: &str) -> Option<Response<MemberListResponse>> {
    let channel = endpoints.open_channel(address).await.ok()?;
    let login = tokio::time::timeout(OWN_LIST_TIMEOUT, endpoints.authenticate(channel.clone())).await;

    let request = MemberListRequest { linearizable: false };
    let call = async {
        match login {
            Ok(Ok(authenticated)) => ClusterClient::new(authenticated).member_list(request).await,
            // A login needs a quorum, but a member without a cluster needs no login.
            _ => ClusterClient::new(channel).member_list(request).await,
        }
    };
    tokio::time::timeout(OWN_LIST_TIMEOUT, call).await.ok()?.ok()
}

/// Asks the cluster for the ID of the member with this name or ID.
async fn resolve_id(client: &Client, name_or_id: &str) -> Result<u64, Failure> {
    Ok(find_member(&client.members().list().await?, name_or_id)?.id)
}

/// Returns the member with this name or hexadecimal ID. An ID takes precedence, so that every member
/// can be selected.
pub fn find_member<'a>(members: &'a [MemberInfo], name_or_id: &str) -> Result<&'a MemberInfo, Failure> {
    let id = u64::from_str_radix(name_or_id, 16).ok();
    if let Some(member) = members.iter().find(|member| Some(member.id) == id) {
        return Ok(member);
    }

    // Members that have not started have the empty name, which an unset shell variable must not match.
    let mut named = members.iter().filter(|member| !member.name.is_empty() && member.name == name_or_id);
    match (named.next(), named.next()) {
        (Some(member), None) => Ok(member),
        (Some(_), Some(_)) => {
            Err(Failure::failed(format!("member name {name_or_id} is ambiguous; use the member ID")))
        }
        (None, _) => {
            let mut text =
                format!("member not found: none has the name or ID {name_or_id:?}; see `tenure member ls`");
            for member in members.iter().filter(|member| member.name.is_empty()) {
                let urls = member.peer_urls.join(",");
                text += &format!("; member {:x} at {urls} has no name until it has started", member.id);
            }
            Err(Failure::failed(text))
        }
    }
}

/// Returns a member's name, or its ID if it has not started. The result is safe to print.
pub fn display_name(member: &MemberInfo) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { output::escape(&member.name) }
}

/// Returns a warning if another member already has the name of the new member `added`.
fn name_conflict(members: &[MemberInfo], added: u64, name: &str) -> Option<String> {
    let owner =
        members.iter().find(|member| member.id != added && !name.is_empty() && member.name == name)?.id;
    Some(format!(
        "the name {name} is in use by member {owner:x}; choose another one in --name and --initial-cluster, \
         or, to replace that member, run `tenure member remove {added:x}` and then `tenure member replace \
         {owner:x}`"
    ))
}

/// Returns a warning if the new member `added` seems to be on another host than a member that is
/// listed only at loopback addresses.
fn loopback_conflict(members: &[MemberInfo], added: u64) -> Option<String> {
    let is_loopback = |member: &&MemberInfo| Address::parse(&member.peer_urls).is_loopback();
    members.iter().find(|member| member.id == added && !is_loopback(member))?;

    let name = display_name(members.iter().find(is_loopback)?);
    Some(format!(
        "other hosts cannot reach member {name} at its loopback address; let it listen on another one, and run \
         `tenure member update {name} --peer-urls URL`"
    ))
}

/// Returns the `--initial-cluster` value for the new member `added`. Other members are listed by ID
/// if they have not started yet or share a name, because entries with the same name describe one
/// member. The server validates only the URLs.
pub fn initial_cluster(members: &[MemberInfo], added: u64, name: &str) -> String {
    let shares_name = |member: &MemberInfo| {
        member.name == name || members.iter().any(|other| other.id != member.id && other.name == member.name)
    };
    let name_of = |member: &MemberInfo| {
        if member.id == added {
            name.to_owned()
        } else if member.name.is_empty() || shares_name(member) {
            format!("{:x}", member.id)
        } else {
            member.name.clone()
        }
    };

    let pairs = members.iter().flat_map(|member| {
        member.peer_urls.iter().map(|url| format!("{}={url}", name_of(member))).collect::<Vec<_>>()
    });
    pairs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_found_by_id_before_name() {
        let member =
            |(id, name): (u64, &str)| MemberInfo { id, name: name.to_owned(), ..MemberInfo::default() };
        let members = [(0xa, "db1"), (0xb, "a"), (0xc, ""), (0xd, "twin"), (0xe, "twin")].map(member);
        let find =
            |text| find_member(&members, text).map(|member| member.id).map_err(|error| error.to_string());

        assert_eq!(["db1", "a", "B", "c"].map(find), [Ok(0xa), Ok(0xa), Ok(0xb), Ok(0xc)]);
        assert!(find("twin").unwrap_err().contains("ambiguous"));
        assert!(find("").unwrap_err().contains("member not found"));
    }

    /// The printed list must be valid as a flag, even if two members were added before either was
    /// started, or a name is used twice.
    #[test]
    fn initial_cluster_gives_each_member_a_distinct_name() {
        let member = |id, name: &str, port| MemberInfo {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://127.0.0.1:{port}")],
            ..MemberInfo::default()
        };
        let members = [member(1, "a", 1), member(0x1f, "", 2), member(3, "", 3)];

        let expected = "a=http://127.0.0.1:1,1f=http://127.0.0.1:2,n5=http://127.0.0.1:3";
        assert_eq!(initial_cluster(&members, 3, "n5"), expected);
        assert_eq!(name_conflict(&members, 3, "n5"), None);

        let expected = "1=http://127.0.0.1:1,1f=http://127.0.0.1:2,a=http://127.0.0.1:3";
        assert_eq!(initial_cluster(&members, 3, "a"), expected);
        assert!(name_conflict(&members, 3, "a").unwrap().contains("`tenure member replace 1`"));

        let twins = [member(1, "a", 1), member(2, "a", 2), member(3, "", 3)];
        let expected = "1=http://127.0.0.1:1,2=http://127.0.0.1:2,b=http://127.0.0.1:3";
        assert_eq!(initial_cluster(&twins, 3, "b"), expected);
    }
}
