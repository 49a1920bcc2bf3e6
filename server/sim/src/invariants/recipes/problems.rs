//! Every member's list of problems equals what the simulator knows to be broken. It derives that from
//! the processes that it has ended and the runs that it has made fail, not from the store.

use std::collections::{BTreeMap, BTreeSet};

use super::progress::Situation;
use crate::applications::{
    APPLICATIONS, ELECTIONS, JOBS, LastRun, POOL, Role, SCHEDULED, SERVICES, instance_id,
};

/// Number of failures from which a subject may be called unstable.
const REPEATED: usize = 3;

/// Pairs of code and name.
type Problems = BTreeSet<(String, String)>;

/// `failures` has the number of failures of each service's instances, and of each election's leaders.
pub fn check(situation: &Situation<'_>, failures: &BTreeMap<String, usize>) -> Result<(), String> {
    let mut expected = of_jobs(situation)?;
    expected.extend(of_services(situation));

    let vacant =
        ELECTIONS.iter().filter(|election| !situation.has_leader(election) && !situation.can_elect(election));
    expected.extend(vacant.map(|election| problem("election-vacant", election.name)));
    let degraded = ELECTIONS.iter().filter(|election| {
        let live = election.candidates.clone().filter(|host| situation.is_live(*host)).count();
        situation.has_leader(election) && election.quorum().is_some_and(|quorum| live <= quorum)
    });
    expected.extend(degraded.map(|election| problem("election-degraded", election.name)));
    let broken = ELECTIONS.iter().filter(|election| election.role == Role::Broken);
    expected.extend(broken.map(|election| problem("election-unstable", election.name)));
    let down = (0..situation.members.len()).filter(|member| !situation.members[*member]);
    expected.extend(down.map(|member| problem("member-unreachable", &format!("m{}", member + 1))));

    // These describe the past. A member sees only the outages that one of its samples meets.
    let is_history = |(code, name): &(String, String)| match code.as_str() {
        "member-unstable" => true,
        // The clocks drift apart by up to 1 % of the time that has passed.
        "clock-skew" => true,
        // A runner that dies holds the lock for several slots, and all of them may have died.
        "job-failed" | "job-missed" | "job-overdue" => name == SCHEDULED,
        "service-degraded" => name == POOL && !situation.record.is_pool_clean,
        // Its only live candidate may have just failed.
        "election-vacant" => {
            ELECTIONS.iter().any(|election| election.role == Role::Broken && election.name == name)
        }
        "service-unstable" | "election-unstable" => {
            failures.get(name).is_some_and(|count| *count >= REPEATED)
        }
        _ => false,
    };

    for (member, inspection) in situation.inspections()? {
        let response = &inspection.problems;
        let mut listed: Problems =
            response.problems.iter().map(|found| problem(&found.code, &found.name)).collect();
        listed.retain(|found| expected.contains(found) || !is_history(found));
        if listed != expected {
            return Err(format!("member {member} lists {listed:?}, not {expected:?}"));
        }

        // A simulated member has no file system whose space it could check.
        if !response.incomplete.iter().all(|gap| gap.ends_with("cannot read the free space of its disk")) {
            return Err(format!("the list of member {member} is incomplete: {:?}", response.incomplete));
        }
    }
    Ok(())
}

fn of_jobs(situation: &Situation<'_>) -> Result<Problems, String> {
    let record = situation.record;
    let mut problems = Problems::new();

    for job in &JOBS {
        let (has_failed, is_overdue) = match record.last_runs.get(job.name) {
            Some(&LastRun::Ended { has_failed, is_overdue }) => (has_failed, is_overdue),
            Some(&LastRun::Endless { pid }) => (!record.is_live(pid), false),
            None => return Err(format!("the last run of {} has not started or ended", job.name)),
        };
        problems.extend(has_failed.then(|| problem("job-failed", job.name)));
        problems.extend(is_overdue.then(|| problem("job-overdue", job.name)));
    }
    Ok(problems)
}

/// An instance that was drained on purpose has not failed, even if it dies.
fn of_services(situation: &Situation<'_>) -> Problems {
    let mut problems = Problems::new();
    let mut failures_by_host = [0; APPLICATIONS];

    for service in &SERVICES {
        let in_service = service.hosts.clone().filter(|host| !situation.is_drained(service.name, *host));
        let (routable, failed): (Vec<usize>, Vec<usize>) =
            in_service.partition(|host| situation.is_live(*host));
        failed.iter().for_each(|host| failures_by_host[*host] += 1);

        let code = if routable.is_empty() { "service-down" } else { "service-degraded" };
        problems.extend((!failed.is_empty()).then(|| problem(code, service.name)));
    }

    let down = (0..APPLICATIONS).filter(|host| failures_by_host[*host] > 1);
    problems.extend(down.map(|host| problem("host-down", &instance_id(host))));
    problems
}

fn problem(code: &str, name: &str) -> (String, String) {
    (code.to_owned(), name.to_owned())
}
