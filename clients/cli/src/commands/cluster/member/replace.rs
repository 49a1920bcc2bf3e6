//! The subcommand `member replace`, which gives a member that lost its data a new ID.
//!
//! The member is removed and then added, because two members cannot share a peer URL. Everything
//! that could make the second step fail is therefore checked before the first.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use shell_words::quote;
use tenure_client::proto::etcdserverpb::Member;
use tenure_client::{Client, Error};
use tenure_data::urls::Url;
use tenure_proto::majority;
use tokio::net::TcpStream;
use tonic::transport::Uri;

use super::{UPDATE_LISTS, display_name, find_member, initial_cluster};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{escape, print_line, warn};

const EXAMPLES: &str = "\
Prints both steps first and, on a terminal, asks for confirmation. Refuses if the member still
responds, or if the others are too few. Afterwards, start the member with an empty data directory
and its usual flags.

Examples:
  tenure member replace m2
  tenure member replace m2 --peer-urls https://10.0.0.7:2380 --dry-run";

/// Time limit for a connection to a port of the member that is replaced.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Replace {
    /// Name or ID of the member, as shown by `tenure member ls`
    member: String,
    /// Comma-separated peer URLs of the replacement, if they differ from the member's
    #[arg(long, value_name = "URL,...", value_delimiter = ',', value_parser = Url::parse_peer)]
    peer_urls: Vec<Url>,
    /// Run the checks and print the steps without changing the cluster
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Continue even if this machine cannot reach a quorum, or a port of the member is still open
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Replace {
    /// Removes the member and adds its replacement. On a terminal, asks for confirmation unless
    /// `--yes` is set. The two steps are not atomic, so each error says how to continue.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let (old, peer_urls) = self.check(&client).await?;

        let name = display_name(&old);
        let urls = escape(&peer_urls.join(","));
        let learner_flag = if old.is_learner { " --learner" } else { "" };
        let add_command =
            format!("tenure member add {} --peer-urls {}{learner_flag}", quote(&name), quote(&urls));
        print_line(&format!(
            "replacing {name} takes two steps:\n  tenure member remove {:x}\n  {add_command}",
            old.id
        ))?;

        if self.dry_run {
            return print_line("nothing was changed");
        }
        if !self.yes && std::io::stdin().is_terminal() {
            confirm().await?;
            // The cluster may have changed while the question was open.
            let (current, current_urls) = self.check(&client).await?;
            if current != old || current_urls != peer_urls {
                return Err(Failure::failed(format!(
                    "member {name} was modified concurrently; run the command again"
                )));
            }
        }

        client.members().remove(old.id).await.map_err(|error| {
            let advice = format!(
                "if `tenure member ls` still lists member {:x}, run this command again; otherwise run \
                 `{add_command}`",
                old.id
            );
            step_failure("remove", &name, error, &advice)
        })?;
        let (new_id, members) = client.members().add(peer_urls, old.is_learner).await.map_err(|error| {
            let advice = format!(
                "the old member has been removed; if `tenure member ls` does not list the peer URLs {urls}, \
                 run `{add_command}`"
            );
            step_failure("add", &name, error, &advice)
        })?;

        if !self.peer_urls.is_empty() {
            warn(UPDATE_LISTS);
        }
        print_line(&self.instructions(&old, new_id, &members))
    }

    /// Checks that both steps can succeed. Returns the member and the peer URLs of its replacement.
    async fn check(&self, client: &Client) -> Result<(Member, Vec<String>), Failure> {
        let members = client.members().list().await.map_err(|error| match error {
            Error::Unavailable(_) | Error::Untrusted(_) | Error::Unknown(_) => {
                let text = format!(
                    "cannot list the members: {error}; nothing was changed. Replacing a member needs a quorum; if a \
                     majority has lost its data, follow docs/operations/recovery.md"
                );
                Failure::unreachable(text)
            }
            error => error.into(),
        })?;
        let old = find_member(&members, &self.member).map_err(|failure| {
            let text = format!("{failure}; to complete an interrupted replacement, run `tenure member add`");
            failure.with_message(text)
        })?;

        let peer_urls = self.new_peer_urls(old, &members)?;
        let responding = self.responding_members(client, &members).await?;
        check_quorum(old, &members, &responding, self.force)?;

        // A member whose certificate is refused, or that is only paused, may still vote.
        if !self.force
            && let Some(url) = find_open_url(old).await
        {
            let name = display_name(old);
            return Err(Failure::failed(format!(
                "cannot replace {name}: {url} still accepts connections, so the member may be running; stop \
                 it, or pass --force if something else listens there"
            )));
        }
        Ok((old.clone(), peer_urls))
    }

    /// Returns the peer URLs of the replacement. Fails if another member has one of them.
    fn new_peer_urls(&self, old: &Member, members: &[Member]) -> Result<Vec<String>, Failure> {
        if self.peer_urls.is_empty() {
            return Ok(old.peer_urls.clone());
        }

        for other in members.iter().filter(|member| member.id != old.id) {
            let mut taken = other.peer_urls.iter().filter_map(|url| Url::parse_peer(url).ok());
            if let Some(url) = taken.find(|url| self.peer_urls.iter().any(|new| new.same_address(url))) {
                let owner = display_name(other);
                return Err(Failure::failed(format!(
                    "peer URL {url} belongs to member {owner}; choose another one"
                )));
            }
        }
        Ok(self.peer_urls.iter().map(Url::to_string).collect())
    }

    /// Returns the IDs of the members that respond at their client URLs or at `--endpoints`. Fails
    /// if a member refuses the request.
    async fn responding_members(
        &self,
        client: &Client,
        members: &[Member],
    ) -> Result<BTreeSet<u64>, Failure> {
        // A URL that this command cannot use, such as clear text beside TLS, counts as silent.
        let urls = members.iter().flat_map(|member| &member.client_urls);
        let clients: Vec<Client> = urls.filter_map(|url| self.endpoints.client_for(url).ok()).collect();
        let statuses = futures::future::join_all(clients.iter().chain([client]).map(Client::status)).await;

        let mut responding = BTreeSet::new();
        for member in statuses.into_iter().flatten() {
            match member.status {
                Ok(status) => responding.extend(status.header.map(|header| header.member_id)),
                // A refusal does not tell which member runs there.
                Err(error @ Error::Refused { .. }) => return Err(error.into()),
                Err(_) => {}
            }
        }
        Ok(responding)
    }

    /// Returns the result and how to start the replacement.
    fn instructions(&self, old: &Member, new_id: u64, members: &[Member]) -> String {
        let name = if old.name.is_empty() { "NAME" } else { &old.name };
        let cluster = quote(&escape(&initial_cluster(members, new_id, name))).into_owned();
        let result =
            format!("member {:x} replaced by {new_id:x}; start it with an empty data directory", old.id);

        if self.peer_urls.is_empty() {
            return format!(
                "{result} and its usual flags.\nIf its --initial-cluster lists no other running member, first \
                 change it to:\n  --initial-cluster {cluster}"
            );
        }
        let urls = quote(&self.peer_urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")).into_owned();
        format!(
            "{result}, its new listen and client URLs, and:\n  --initial-advertise-peer-urls {urls} \
             --initial-cluster {cluster}"
        )
    }
}

/// Returns a client or peer URL of the member that accepts TCP connections.
async fn find_open_url(member: &Member) -> Option<&String> {
    let probes = member.client_urls.iter().chain(&member.peer_urls).map(|url| async move {
        let uri: Uri = url.parse().ok()?;
        let connect = TcpStream::connect(uri.authority()?.to_string());
        tokio::time::timeout(PROBE_TIMEOUT, connect).await.ok()?.ok().map(|_| url)
    });
    futures::future::join_all(probes).await.into_iter().flatten().next()
}

/// Checks that `old` is down, and that the other voters are a quorum with and without a replacement.
/// `force` counts every voter that has ever started as running.
fn check_quorum(
    old: &Member,
    members: &[Member],
    responding: &BTreeSet<u64>,
    force: bool,
) -> Result<(), Failure> {
    let name = display_name(old);
    let voters: Vec<&Member> = members.iter().filter(|member| !member.is_learner).collect();
    let others = || voters.iter().filter(|voter| voter.id != old.id);
    // A single voter may always add a second one, which votes only once it has caught up.
    let quorum = if others().count() == 1 { 1 } else { majority(voters.len()) };

    // A member has no name until it has started.
    let started = others().filter(|voter| !voter.name.is_empty()).count();
    if started < quorum {
        return Err(Failure::failed(format!(
            "cannot replace {name}: a quorum needs {quorum} voters, but only {started} others have started; first \
             start or remove unstarted members, or add another one"
        )));
    }

    if responding.contains(&old.id) {
        return Err(Failure::failed(format!("cannot replace {name}: it still responds; stop it first")));
    }

    let running = others().filter(|voter| responding.contains(&voter.id)).count();
    if running < quorum && !force {
        let silent = others().filter(|voter| !responding.contains(&voter.id));
        let silent: Vec<String> = silent.map(|voter| display_name(voter)).collect();
        return Err(Failure::failed(format!(
            "cannot replace {name}: a quorum needs {quorum} voters, but only {running} others respond; start {}. If \
             they run and only this machine cannot reach them, make sure that {name} is down and pass --force",
            silent.join(", ")
        )));
    }
    Ok(())
}

/// Asks on the terminal whether to continue. Fails unless the answer is yes.
async fn confirm() -> Result<(), Failure> {
    let ask = || {
        write!(std::io::stderr(), "continue? [y/N] ")?;
        std::io::stdin().lines().next().transpose()
    };
    let answer = tokio::task::spawn_blocking(ask).await.map_err(Failure::failed)?.map_err(Failure::failed)?;

    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::failed("cancelled; nothing was changed")),
    }
}

/// Describes a step that failed or whose outcome is unknown, and how to continue.
fn step_failure(step: &str, name: &str, error: Error, advice: &str) -> Failure {
    let failure = Failure::from(error);
    let text = format!("cannot {step} {name}: {failure}; {advice}");
    failure.with_message(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the replacement of the first member. Members are `+` if they respond, `-` if they are
    /// down, `?` if they have not started, and `l` if they are learners that are down.
    fn check(states: &str, force: bool) -> Result<(), String> {
        let states = || (1..).zip(states.chars());
        let member = |(id, state)| {
            let name = if state == '?' { String::new() } else { format!("m{id}") };
            Member { id, name, is_learner: state == 'l', ..Member::default() }
        };
        let members: Vec<Member> = states().map(member).collect();
        let responding = states().filter(|(_, state)| *state == '+').map(|(id, _)| id).collect();

        check_quorum(&members[0], &members, &responding, force).map_err(|failure| failure.to_string())
    }

    #[test]
    fn replacement_needs_a_quorum_of_the_other_voters() {
        for states in ["-++", "?++", "?+", "-++l", "l+", "-+++-", "-+++?"] {
            assert_eq!(check(states, false), Ok(()), "{states}");
        }
        assert_eq!(check("-+-", true), Ok(()));

        for (states, force, reason) in [
            ("+++", true, "it still responds"),
            ("+", true, "only 0 others have started"),
            ("-++?", true, "only 2 others have started"),
            ("-+-", false, "only 1 others respond; start m3."),
            ("-++--", false, "start m4, m5."),
        ] {
            let refusal = check(states, force).unwrap_err();
            assert!(refusal.contains(reason), "{states}: {refusal}");
        }
    }
}
