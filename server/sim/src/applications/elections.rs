//! Campaigns for one term after another, with fixed or live ranks.

use std::convert::Infallible;
use std::ops::Range;

use tenure_client::{Candidate, Error, Term};

use super::APPLICATIONS;
use super::context::Context;
use super::instances::instance_id;
use super::work::Work;

pub struct Election {
    pub name: &'static str,
    /// Indexes of the hosts.
    pub candidates: Range<usize>,
    pub has_live_ranks: bool,
}

pub static ELECTIONS: [Election; 3] = [
    Election { name: "scheduler", candidates: 0..APPLICATIONS, has_live_ranks: false },
    Election { name: "database", candidates: 2..5, has_live_ranks: true },
    Election { name: "singleton", candidates: 0..1, has_live_ranks: false },
];

pub async fn run(context: Context, election: &'static Election) {
    loop {
        let result = campaign(&context, election).await;
        context.expect("a campaign", result);
        context.pause(400).await;
    }
}

async fn campaign(context: &Context, election: &Election) -> Result<(), Error> {
    let candidate = configure(context, election).await?;
    let work = Work { is_stubborn: context.one_in(2), ..Work::new(context) };

    if context.one_in(5) && !context.is_calm() {
        candidate.run_within(context.up_to(2_000), |term| lead(context, term, work)).await.map(drop)
    } else {
        candidate.run(|term| lead(context, term, work)).await
    }
}

async fn configure(context: &Context, election: &Election) -> Result<Candidate, Error> {
    let candidate = context.client.election(election.name).candidate(instance_id(context.index));
    let candidate =
        candidate.ttl(context.ttl()).priority(context.below(2) as i32).rank(context.below(3) as i64);
    let candidate =
        if context.one_in(2) { candidate } else { candidate.session(&context.shared_session().await?) };
    if !election.has_live_ranks {
        return Ok(candidate);
    }

    let context = context.clone();
    Ok(candidate.rank_with(move || {
        let is_eligible = context.is_calm() || !context.one_in(5);
        std::future::ready(Ok::<_, Infallible>(is_eligible.then(|| context.below(4) as i64)))
    }))
}

/// Leads until a random time before the faults end, or until a handover that it does not ignore.
async fn lead(context: &Context, term: Term, work: Work) {
    let tires = async {
        context.pause(2_500).await;
        if context.is_calm() {
            std::future::pending().await
        }
    };
    let hands_over = !context.one_in(3);

    tokio::select! {
        biased;
        () = work.run(context, &term) => {}
        () = tires => {}
        _ = term.handover(), if hands_over => {}
        // Stubborn work would delay a shutdown until the library drops it.
        _ = term.lost(), if context.is_calm() => {}
    }
}
