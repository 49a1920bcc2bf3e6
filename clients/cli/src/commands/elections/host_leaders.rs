//! Moves the leaders off a host for `tenure drain --host`. The server decides on each move.

use std::time::Duration;

use futures::{StreamExt, stream};
use tenure_client::{Client, Error};
use tenure_proto::tenure::v1::TransferRequest;
use tenure_proto::tenure::v1::list_elections_response::{Election, Placement};
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tokio::time::Instant;

use super::transfer::{Course, new_id, wait_for_start};
use crate::failure::Failure;
use crate::output::{escape, print_line, warn};
use crate::{labels, pages};

/// Number of elections that are moved at the same time.
const MOVES_MAX: usize = 8;
/// Time for which `--wait` repeats the move of one election, and the pause before each repetition.
const REPEAT_FOR: Duration = Duration::from_mins(2);
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// The elections in which a host takes part.
pub struct HostElections {
    /// The host's name, and then its addresses.
    names: Vec<String>,
    elections: Vec<Election>,
    /// The deadline of each move; 0 selects that of a transfer.
    pub deadline_s: i64,
    /// False if the member is too old to tell where candidates run.
    pub is_complete: bool,
}

/// Why one attempt has not cleared an election of the host.
struct Setback {
    text: String,
    /// A later attempt may succeed without an operator.
    may_pass: bool,
    /// The election has no leader, so the host does not lead it now.
    is_vacant: bool,
}

impl HostElections {
    pub async fn read(client: &Client, names: &[String]) -> Result<HostElections, Error> {
        let mut elections = pages::elections_with_placements(client).await?;
        let is_complete =
            elections.iter().all(|one| !one.placements.is_empty() || (one.vacant && one.candidates == 0));

        for election in &mut elections {
            election.placements.retain(|placement| placement.hosts.iter().any(|host| names.contains(host)));
        }
        elections.retain(|election| !election.placements.is_empty());
        Ok(HostElections { names: names.to_vec(), elections, deadline_s: 0, is_complete })
    }

    pub fn is_empty(&self) -> bool {
        self.elections.is_empty()
    }

    /// Returns all names and addresses that the host's candidates give for it.
    pub fn known_names(&self) -> impl Iterator<Item = &String> {
        self.elections.iter().flat_map(|election| &election.placements).flat_map(|placement| &placement.hosts)
    }

    /// Returns the names of the elections that the host leads.
    pub fn led(&self) -> Vec<&str> {
        self.having(|placement| placement.leads).map(|election| election.name.as_str()).collect()
    }

    fn having(&self, test: impl Fn(&Placement) -> bool) -> impl Iterator<Item = &Election> {
        self.elections.iter().filter(move |election| election.placements.iter().any(&test))
    }

    /// Moves the host's leaders, and checks that its other elections keep their quorum without it. If one
    /// fails, continues and fails at the end. With `waits`, outlasts vacancies and the host's return.
    pub async fn leave(&self, client: &Client, waits: bool) -> Result<(), Failure> {
        let elections: Vec<&Election> = self.having(|placement| !placement.ineligible).collect();
        let moves = stream::iter(&elections).map(|election| self.leave_one(client, &election.name, waits));
        let results: Vec<_> = moves.buffer_unordered(MOVES_MAX).collect().await;

        let mut failures = 0;
        for result in results {
            failures += usize::from(!result?);
        }
        if failures > 0 {
            let (host, total) = (&self.names[0], elections.len());
            return Err(Failure::failed(format!("{failures} of {total} elections still depend on {host}")));
        }
        Ok(())
    }

    /// Returns whether an election no longer depends on the host. Prints the outcome.
    async fn leave_one(&self, client: &Client, name: &str, waits: bool) -> Result<bool, Failure> {
        let give_up = Instant::now() + REPEAT_FOR;
        loop {
            let setback = match self.attempt(client, name, waits.then_some(give_up)).await {
                Ok(None) => return Ok(true),
                Ok(Some(setback)) => setback,
                Err(failure) if failure.had_no_response() => return Err(failure),
                Err(failure) => Setback { text: failure.message(), may_pass: false, is_vacant: false },
            };

            if !(waits && setback.may_pass && Instant::now() < give_up) {
                warn(&escape(&format!("election {name}: {}", setback.text)));
                return Ok(setback.is_vacant && !waits);
            }
            tokio::time::sleep(REPEAT_AFTER).await;
        }
    }

    /// Tries once to move the leader. With `ready_by`, the leader elsewhere must also have started its work.
    async fn attempt(
        &self,
        client: &Client,
        name: &str,
        ready_by: Option<Instant>,
    ) -> Result<Option<Setback>, Failure> {
        let request = TransferRequest {
            name: name.to_owned(),
            transfer_id: new_id(),
            leave_hosts: self.names.clone(),
            deadline_s: self.deadline_s,
            requested_by: labels::operator(),
            ..TransferRequest::default()
        };

        let mut course = Course::new(&request);
        let mut events = client.admin().transfer(request);
        loop {
            let event = events.next().await?;
            course.record(&event);
            match (event.phase(), event.reason()) {
                (Phase::Committed | Phase::Forced, _) => {
                    if event.handover.is_some() {
                        print_line(&escape(&format!(
                            "moved {name} to {}, epoch {}",
                            course.target(),
                            event.epoch
                        )))?;
                    }
                    if let Some(deadline) = ready_by {
                        wait_for_start(client, name, event.epoch, deadline).await?;
                    }
                    return Ok(None);
                }
                (Phase::Aborted, reason) => {
                    let text = match reason {
                        Reason::WouldBePreempted => {
                            "the policy would preempt the successor; add --keep".to_owned()
                        }
                        _ => course.explain(&event),
                    };
                    let is_contended = matches!(reason, Reason::NoLeader | Reason::Busy | Reason::Superseded);
                    let may_pass = is_contended || course.has_term_ended;
                    return Ok(Some(Setback { text, may_pass, is_vacant: reason == Reason::NoLeader }));
                }
                _ => {}
            }
        }
    }
}
