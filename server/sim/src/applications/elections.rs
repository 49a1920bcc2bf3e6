//! Campaigns for one term after another, with fixed or live ranks.

use std::ops::Range;

use tenure_client::{Candidate, Error, Term};

use super::APPLICATIONS;
use super::context::Context;
use super::instances::instance_id;
use super::replicas;
use super::work::Work;

pub struct Election {
    pub name: &'static str,
    /// Indexes of the hosts.
    pub candidates: Range<usize>,
    pub role: Role,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Plain,
    /// The candidates have random live ranks.
    Ranked,
    /// The candidates are replicas that commit on a majority.
    Replicated,
    /// Every leader's work fails, also after the faults.
    Broken,
}

/// The operator transfers only the first four.
pub static ELECTIONS: [Election; 6] = [
    Election { name: "scheduler", candidates: 0..APPLICATIONS, role: Role::Plain },
    Election { name: "database", candidates: 2..5, role: Role::Ranked },
    Election { name: "three-replicas", candidates: 0..3, role: Role::Replicated },
    Election { name: "five-replicas", candidates: 1..6, role: Role::Replicated },
    Election { name: "singleton", candidates: 0..1, role: Role::Plain },
    Election { name: "broken", candidates: 4..6, role: Role::Broken },
];

/// Hosts that stand in "three-replicas" under IDs of their own, each with the host whose data it reports: a
/// stray candidate without data, and a second process of a replica.
const STRAYS: [(usize, usize); 2] = [(3, 3), (4, 0)];

impl Election {
    pub fn quorum(&self) -> Option<usize> {
        (self.role == Role::Replicated).then(|| self.candidates.len() / 2 + 1)
    }
}

/// Returns the name under which the operator drains the candidates of a host. No instance has it.
pub fn machine(host: usize) -> String {
    format!("machine-{host}")
}

pub async fn run(context: Context, election: &'static Election) {
    if election.role == Role::Replicated {
        while !context.record().has_policies {
            context.pause(50).await;
        }
        tokio::spawn(replicas::replicate(context.clone(), election));
    }

    loop {
        let result = campaign(&context, election).await;
        context.expect("a campaign", result);
        context.pause(400).await;
    }
}

/// Stands until the faults end, if this host is one of [`STRAYS`].
pub async fn stray(context: Context) {
    let Some((_, data)) = STRAYS.into_iter().find(|(host, _)| *host == context.index) else { return };
    let election = &ELECTIONS[2];
    let candidate = context.client.election(election.name).candidate(instance_id(context.index));
    let candidate = replicas::with_ranks(candidate.ttl(context.ttl()), &context, election, data);

    while !context.is_calm() {
        context.pause(400).await;
        if context.record().has_policies {
            let lead = async |term: Term| replicas::promote(&context, election, data, term.epoch());
            context.expect("a campaign", candidate.run_within(context.up_to(10_000), lead).await);
        }
    }
}

async fn campaign(context: &Context, election: &'static Election) -> Result<(), Error> {
    let candidate = configure(context, election).await?;
    let work = Work { is_stubborn: context.one_in(2), ..Work::new(context) };

    if context.one_in(5) && !context.is_calm() {
        candidate.run_within(context.up_to(2_000), |term| lead(context, election, term, work)).await.map(drop)
    } else {
        candidate.run(|term| lead(context, election, term, work)).await
    }
}

async fn configure(context: &Context, election: &'static Election) -> Result<Candidate, Error> {
    let candidate = context.client.election(election.name).candidate(instance_id(context.index));
    let candidate = candidate.label("host", machine(context.index));
    let candidate =
        candidate.ttl(context.ttl()).priority(context.below(2) as i32).rank(context.below(3) as i64);
    let candidate =
        if context.one_in(2) { candidate } else { candidate.session(&context.shared_session().await?) };
    match election.role {
        Role::Plain | Role::Broken => return Ok(candidate),
        Role::Replicated => return Ok(replicas::with_ranks(candidate, context, election, context.index)),
        Role::Ranked => {}
    }

    let context = context.clone();
    Ok(candidate.rank_with(move || {
        let is_eligible = context.is_calm() || !context.one_in(5);
        std::future::ready(Ok::<_, !>(is_eligible.then(|| context.below(4) as i64)))
    }))
}

/// Leads until a random time before the faults end, or until a handover that it does not ignore.
async fn lead(context: &Context, election: &'static Election, term: Term, work: Work) {
    if election.role == Role::Replicated {
        replicas::promote(context, election, context.index, term.epoch());
    }

    let is_broken = election.role == Role::Broken;
    let tires = async {
        context.pause(if is_broken { 1_000 } else { 2_500 }).await;
        if context.is_calm() && !is_broken {
            std::future::pending().await
        }
        if is_broken || context.one_in(4) {
            term.fail("the work failed");
        }
    };
    let hands_over = !context.one_in(3);
    let follows_list = async {
        if election.role == Role::Replicated {
            replicas::follow_list(context, election, term.epoch()).await;
        }
        std::future::pending().await
    };

    tokio::select! {
        biased;
        () = work.run(context, &term) => {}
        () = tires => {}
        () = follows_list => {}
        _ = term.handover(), if hands_over => {}
        // Stubborn work would delay a shutdown until the library drops it.
        _ = term.lost(), if context.is_calm() => {}
    }
}
