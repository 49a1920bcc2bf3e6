//! The commands of elections. A script has one election, [`ELECTION`].

use std::collections::BTreeMap;
use std::str::FromStr;

use tenure_harness::script::Args;
use tenure_proto::tenure::v1::campaign_event::ended;
use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::Elections;

use super::inbox::{Inbox, quote, remark, words};
use super::runner::{OPERATOR, Result, Script, complete};
use super::sessions::Client;
use crate::support::Store;

const ELECTION: &str = "db";

impl Script {
    fn elections(&self) -> Elections<Store> {
        Elections::new(self.store.clone())
    }

    /// Enters a candidate, and opens the stream of its events.
    pub fn campaign(&mut self, client: &Client, args: &mut Args) -> Result<String> {
        let request = parse_candidate(client, args)?;
        let mut campaign = complete(self.elections().campaign(&request))?;

        let inbox = self.inbox.clone();
        let name = client.name.clone();
        self.tasks.start(async move {
            while let Some((_, event)) = campaign.next().await.unwrap() {
                inbox.add(&name, describe_campaign_event(&inbox, &event));
            }
        });
        Ok(String::new())
    }

    /// Enters a candidate. It learns of later changes only if it has an acquisition id.
    pub fn stand(&mut self, client: &Client, args: &mut Args) -> Result<String> {
        let request = parse_candidate(client, args)?;
        let response = complete(self.elections().stand(&request))?;
        if request.acquisition_id != 0 {
            self.follow_acquisitions(client)?;
        }

        self.inbox.keep_guard(response.guard.as_ref());
        let epoch = response.term.as_ref().map(|term| term.epoch);
        let mut text = words(response.outcome().as_str_name());
        text += &match &response.guard {
            Some(guard) => format!(": epoch {}, token {}", epoch.unwrap_or(0), guard.token),
            None => describe_place(response.ahead, epoch),
        };

        let reason = &response.ineligible_reason;
        Ok(text + &remark(!reason.is_empty(), format!("but it {reason}")))
    }

    pub fn update(&self, client: &Client, args: &mut Args) -> Result<String> {
        let request = UpdateCandidateRequest {
            name: ELECTION.into(),
            session_id: client.session,
            candidate_id: client.id.clone(),
            seq: optional(args, "seq")?.unwrap_or(self.store.revision()),
            rank: optional(args, "rank")?,
            ineligible: args.flag("eligible").then_some(false),
            ended_epoch: optional(args, "final_after")?,
            ..UpdateCandidateRequest::default()
        };

        let response = complete(self.elections().update_candidate(&request))?;
        Ok(words(response.outcome().as_str_name()))
    }

    pub fn proclaim(&self, client: &Client, args: &mut Args) -> Result<String> {
        let request = ElectionProclaimRequest {
            name: ELECTION.into(),
            token: self.token(&client.name, ELECTION, args)?,
            seq: args.named_number("seq")?,
            value: args.string()?,
        };

        let response = complete(self.elections().proclaim(&request))?;
        Ok(words(response.outcome().as_str_name()))
    }

    pub fn resign(&self, client: &Client, args: &mut Args) -> Result<String> {
        let request = ElectionResignRequest {
            name: ELECTION.into(),
            token: self.token(&client.name, ELECTION, args)?,
            successor_id: args.named("to").unwrap_or_default(),
            stand_again: args.flag("stand_again"),
            ..ElectionResignRequest::default()
        };

        let response = complete(self.elections().resign(&request))?;
        Ok(words(response.outcome().as_str_name()) + &describe_successor(response.next.as_ref()))
    }

    pub fn withdraw(&self, client: &Client) -> Result<String> {
        let request = WithdrawRequest {
            name: ELECTION.into(),
            session_id: client.session,
            candidate_id: client.id.clone(),
        };
        let response = complete(self.elections().withdraw(&request))?;
        Ok(words(response.outcome().as_str_name()))
    }

    /// Opens the stream of the election's terms. The observer needs no session.
    pub fn observe(&mut self, observer: &str, args: &mut Args) -> Result<String> {
        let request =
            ElectionObserveRequest { name: ELECTION.into(), from_epoch: args.named_number("from_epoch")? };
        let mut observation = complete(self.elections().observe(&request))?;

        let inbox = self.inbox.clone();
        let name = observer.to_owned();
        self.tasks.start(async move {
            loop {
                let (_, event) = observation.next().await.unwrap();
                inbox.add(&name, describe_observation(&event));
            }
        });
        Ok(String::new())
    }

    pub fn depose(&self, args: &mut Args) -> Result<String> {
        let skip_delay = args.flag("skip_delay");
        let leader = args.string()?;
        let token = self.token(&leader, ELECTION, args)?;
        let note = args.named("reason").unwrap_or_default();

        let response = complete(self.elections().depose(&DeposeRequest {
            name: ELECTION.into(),
            token,
            note,
            skip_delay,
        }))?;
        let wait =
            remark(response.max_wait_s > 0, format!("successors wait at most {}s", response.max_wait_s));
        Ok(words(response.outcome().as_str_name()) + &wait + &describe_successor(response.next.as_ref()))
    }

    /// Requests a transfer, and opens the stream of its phases. Transfers are named t1, t2 and so on.
    pub fn transfer(&mut self, args: &mut Args) -> Result<String> {
        let transfer_id = args.named("id").unwrap_or_else(|| {
            self.transfer_count += 1;
            format!("t{}", self.transfer_count)
        });
        let request = TransferRequest {
            name: ELECTION.into(),
            transfer_id,
            to_candidate_id: args.named("to").ok_or("the target is missing")?,
            deadline_s: args.named_number("deadline")?,
            force: args.flag("force"),
            skip_delay: args.flag("skip_delay"),
            epoch: optional(args, "epoch")?,
            accept_loss: args.flag("accept_loss"),
            confirmed: args.flag("confirmed"),
            ..TransferRequest::default()
        };
        let mut progress = complete(self.elections().transfer(&request))?;

        let inbox = self.inbox.clone();
        self.tasks.start(async move {
            while let Some(event) = progress.next().await.unwrap() {
                let phase = describe_phase(event.phase(), event.reason());
                let term = remark(event.epoch != 0, format!("epoch {}, token {}", event.epoch, event.token));
                inbox.add(OPERATOR, format!("transfer {}: {phase}{term}", request.transfer_id));
            }
        });
        Ok(String::new())
    }

    /// Checks and replaces the policy, as the server does. `unchecked` and `dry_run` omit one step each.
    pub fn set_policy(&self, args: &mut Args) -> Result<String> {
        let base = if args.flag("amend") { self.read_leader()?.policy } else { None };
        let policy = parse_policy(base.unwrap_or_default(), args)?;
        let is_dry_run = args.flag("dry_run");

        if !args.flag("unchecked") {
            complete(self.elections().check_quorum(ELECTION, &policy))?;
        }
        if is_dry_run {
            return Ok("the policy would be accepted".to_owned());
        }

        let request = ElectionPolicyRequest { name: ELECTION.into(), set: Some(policy) };
        let stored = complete(self.elections().policy(&request))?.policy.unwrap_or_default();
        let mut text = "the policy is set".to_owned();
        text += &remark(stored.quorum() > 0, format!("quorum {}", stored.quorum()));
        let replicas = stored.replicas.unwrap_or_default().ids;
        Ok(text + &remark(!replicas.is_empty(), format!("replicas {}", replicas.join(" "))))
    }

    fn read_leader(&self) -> Result<ElectionLeaderResponse> {
        Ok(complete(self.elections().leader(&ElectionLeaderRequest { name: ELECTION.into(), detail: true }))?)
    }

    pub fn leader(&self) -> Result<String> {
        let response = self.read_leader()?;
        let mut lines = vec![match &response.term {
            Some(term) if !response.vacant => format!("leader: {}", describe_term(term)),
            _ => {
                let pause = words(response.pause().as_str_name());
                format!(
                    "no leader (pause: {pause}){}",
                    remark(response.awaits_reports, "reports are awaited")
                )
            }
        }];
        lines.extend(response.reports.split_terminator("; ").map(|part| format!("  {part}")));

        if let Some(handover) = &response.handover {
            lines.push(format!("transfer in progress: to {}", handover.to_candidate_id));
        }
        for candidate in &response.candidates {
            let name = self.client_name(&candidate.id, candidate.session_id);
            let missing = remark(candidate.report_missing, "report missing");
            let reason = remark(!candidate.ineligible_reason.is_empty(), &candidate.ineligible_reason);
            lines.push(format!("candidate: {name}{}{missing}{reason}", describe_merits(candidate)));
        }
        Ok(lines.join("\n"))
    }

    pub fn history(&self) -> Result<String> {
        let request = ElectionHistoryRequest { name: ELECTION.into(), ..ElectionHistoryRequest::default() };
        let terms = complete(self.elections().history(&request))?.terms;

        let describe = |term: &ElectionTerm| {
            let text = format!("{}, {}{}", describe_term(term), describe_end(term), quote(&term.note));
            let ranks: Vec<String> =
                term.final_ranks.iter().map(|one| format!("{}={}", one.candidate_id, one.rank)).collect();
            text + &remark(!ranks.is_empty(), format!("final ranks {}", ranks.join(" ")))
        };
        Ok(terms.iter().map(describe).collect::<Vec<_>>().join("\n"))
    }
}

fn optional<T: FromStr<Err: std::error::Error + 'static>>(args: &mut Args, name: &str) -> Result<Option<T>> {
    Ok(args.named(name).map(|value| value.parse()).transpose()?)
}

/// Parses the only label that scripts use.
fn parse_region(args: &mut Args) -> BTreeMap<String, String> {
    args.named("region").map(|region| ("region".to_owned(), region)).into_iter().collect()
}

fn parse_candidate(client: &Client, args: &mut Args) -> Result<CampaignRequest> {
    Ok(CampaignRequest {
        name: ELECTION.into(),
        session_id: client.session,
        candidate_id: client.id.clone(),
        acquisition_id: args.named_number("id")?,
        priority: args.named_number("priority")?.try_into()?,
        rank: args.named_number("rank")?,
        labels: parse_region(args),
        ineligible: args.flag("ineligible"),
        live_rank: args.flag("live_rank"),
        needs_quorum: args.flag("needs_quorum"),
        stands_again: args.flag("stands_again"),
        ..CampaignRequest::default()
    })
}

/// Returns `base` with the settings that the arguments name.
fn parse_policy(mut base: ElectionPolicy, args: &mut Args) -> Result<ElectionPolicy> {
    for (name, field) in [
        ("settle", &mut base.settle_s),
        ("delay", &mut base.lock_delay_s),
        ("min_tenure", &mut base.min_tenure_s),
        ("grace", &mut base.preemption_grace_s),
        ("history", &mut base.history_terms),
        ("after_epoch", &mut base.after_epoch),
    ] {
        *field = optional(args, name)?.unwrap_or(*field);
    }

    if args.flag("preemption") {
        base.set_preemption(Preemption::Graceful);
    }
    if let Some(ids) = args.named("replicas") {
        base.replicas = Some(Replicas { ids: ids.split_whitespace().map(str::to_owned).collect() });
    }
    base.required_labels.extend(parse_region(args));
    base.quorum = optional(args, "quorum")?.or(base.quorum);
    base.quorum_chosen |= args.flag("chosen");
    base.confirmed = args.flag("confirmed");
    Ok(base)
}

/// Lists what decides a candidate's place, with a comma before each part.
pub fn describe_merits(candidate: &Candidate) -> String {
    let Candidate { priority, rank, .. } = candidate;
    let rank = match candidate.report {
        Some(report) => format!(", final rank {rank} after epoch {}", report.ended_epoch),
        None => remark(*rank != 0, format!("rank {rank}")),
    };
    remark(*priority != 0, format!("priority {priority}"))
        + &rank
        + &remark(candidate.ineligible, "ineligible")
}

pub fn describe_phase(phase: Phase, reason: Reason) -> String {
    let phase = words(phase.as_str_name());
    if reason == Reason::None { phase } else { format!("{phase} ({})", words(reason.as_str_name())) }
}

pub fn describe_end(term: &ElectionTerm) -> String {
    words(term.end().as_str_name())
}

fn describe_term(term: &ElectionTerm) -> String {
    let leader = term.leader.as_ref().map_or("nobody", |leader| &leader.id);
    let value = remark(!term.value.is_empty(), format!("value {:?}", term.value));
    format!("{leader}, epoch {}, token {}{value}", term.epoch, term.token)
}

fn describe_successor(next: Option<&ElectionTerm>) -> String {
    next.map_or_else(String::new, |term| format!("; successor: {}", describe_term(term)))
}

/// Describes a waiting candidate's place. `epoch` is that of the current term, if there is one.
fn describe_place(ahead: i64, epoch: Option<i64>) -> String {
    let term = epoch.map_or_else(|| "in a vacancy".to_owned(), |epoch| format!("during epoch {epoch}"));
    format!(" {term}, {ahead} ahead")
}

/// Describes an event of a campaign, and keeps its guard.
fn describe_campaign_event(inbox: &Inbox, event: &campaign_event::Event) -> String {
    use campaign_event::Event;

    match event {
        Event::Waiting(waiting) => {
            format!("waiting{}", describe_place(waiting.ahead, waiting.term.as_ref().map(|term| term.epoch)))
        }
        Event::Elected(elected) => {
            inbox.keep_guard(elected.guard.as_ref());
            format!("elected: epoch {}, token {}", elected.epoch, elected.token)
        }
        Event::HandoverRequested(handover) => {
            format!("asked to hand over to {} within {}s", handover.to_candidate_id, handover.deadline_s)
        }
        Event::HandoverEnded(_) => "the request to hand over is cancelled".to_owned(),
        Event::Ended(ended) => {
            let how = match ended.reason() {
                ended::Reason::TermEnded => ended.end().as_str_name(),
                other => other.as_str_name(),
            };
            format!("the campaign has ended ({}){}", words(how), quote(&ended.note))
        }
        Event::Progress(_) => "progress".to_owned(),
    }
}

fn describe_observation(event: &election_event::Event) -> String {
    use election_event::Event;

    match event {
        Event::Started(term) => format!("started: {}", describe_term(term)),
        Event::Ended(term) => format!("ended: {}, {}", describe_term(term), describe_end(term)),
        Event::Proclaimed(proclaimed) => {
            format!("epoch {} has the value {:?}", proclaimed.epoch, proclaimed.value)
        }
        Event::Vacant(vacant) => format!("vacant after epoch {}", vacant.epoch),
        Event::Gap(gap) => format!("epochs {} to {} are not on record", gap.from, gap.to),
        Event::Progress(_) => "progress".to_owned(),
    }
}
