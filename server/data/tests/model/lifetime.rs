//! A model of a cluster's lifetime. It is founded, grows, has members replaced and moved, and keeps
//! its stale lists. Then one incident happens. The real `Search`, `Returning` and check of peer calls
//! run in a random order of steps, and no violation is excused.

mod site;

use site::{Directory, Rule, Site, host_of};

use crate::world::address;

/// Indexes of the first cluster, and of the next one that is founded.
const PRODUCTION: usize = 0;
const RECOVERED: usize = 1;

type Verdict = Result<(), &'static str>;
type Incident = fn(&mut Site) -> Verdict;

fn require(condition: bool, violation: &'static str) -> Verdict {
    if condition { Ok(()) } else { Err(violation) }
}

fn all_run_in(site: &Site, hosts: &[usize], cluster: usize) -> bool {
    hosts.iter().all(|host| site.runs_in(*host, cluster))
}

fn any_member(site: &mut Site) -> usize {
    let members = site.members(PRODUCTION);
    members[site.draw(members.len())]
}

/// Founds a cluster of one or three, and changes it up to four times. Only new hosts get the
/// current list.
fn live(site: &mut Site) -> Verdict {
    site.waits = site.draw(2) == 0;
    let founders: Vec<usize> = (0..1 + 2 * site.draw(2)).map(|_| site.spare_host()).collect();
    founders.iter().for_each(|host| site.hosts[*host].list.clone_from(&founders));
    if site.waits {
        site.write_seed(0, None, false);
        site.start(0);
    }
    site.start_all(&founders[usize::from(site.waits)..]);

    for _ in 0..site.draw(5) {
        let old = any_member(site);
        let new = site.spare_host();
        match site.draw(3) {
            0 => move_member(site, old, new),
            1 if site.members(PRODUCTION).len() > 2 => replace_member(site, old, new),
            _ => site.add_member(PRODUCTION, new),
        }
        site.hosts[new].list = site.members(PRODUCTION);
        site.start_all(&[new]);
    }
    require(all_run_in(site, &site.members(PRODUCTION), PRODUCTION), "a new or moved member does not serve")
}

fn replace_member(site: &mut Site, old: usize, new: usize) {
    site.wipe(old);
    site.clusters[PRODUCTION].members.retain(|member| host_of(member) != old);
    site.add_member(PRODUCTION, new);
}

/// Starts a directory on another host, and only then updates the member's address.
fn move_member(site: &mut Site, old: usize, new: usize) {
    site.hosts[new].directory = site.hosts[old].directory.clone();
    site.wipe(old);
    site.start_all(&[new]);
    site.stop(new);

    let member = site.clusters[PRODUCTION].members.iter_mut().find(|member| host_of(member) == old);
    member.unwrap().peer_urls = address(new).to_strings();
}

/// Starts the clone of a running member, and again while that is down.
fn clone_a_host(site: &mut Site) -> Verdict {
    let original = any_member(site);
    let copy = site.spare_host();
    site.hosts[copy].directory = site.hosts[original].directory.clone();
    if site.draw(2) == 0 {
        site.add_member(PRODUCTION, copy);
    }

    site.start_all(&[copy]);
    require(!site.runs_in(copy, PRODUCTION), "a copy serves beside its original")?;

    site.stop(original);
    site.start_all(&[copy, original]);
    require(!site.runs_in(copy, PRODUCTION), "a copy takes over")?;
    require(site.runs_in(original, PRODUCTION), "a copy has stopped its original")
}

/// Loses all data, and restores it on one host with a correct list, or into a wrong directory.
fn restore_everything(site: &mut Site) -> Verdict {
    let members = site.members(PRODUCTION);
    let seed = any_member(site);
    members.iter().for_each(|host| site.wipe(*host));

    let is_misplaced = site.draw(4) == 0;
    if !is_misplaced {
        site.hosts[seed].list.clone_from(&members);
        site.write_seed(seed, Some(PRODUCTION), false);
    }
    site.start_all(&members);

    let founders: Vec<_> = site.hosts.iter().filter(|host| host.has_founded_empty).collect();
    require(founders.iter().all(|host| !host.was_counted), "a seed's member founds an empty cluster")?;
    require(founders.is_empty() || !site.waits, "a waiting member founds an empty cluster")?;

    let can_succeed = !is_misplaced && founders.is_empty();
    require(!can_succeed || all_run_in(site, &members, RECOVERED), "a member misses the restored cluster")
}

/// Restores on one member's host and two new ones, while the other members are down or cut off. Then
/// those return. Without consent, this is a rehearsal.
fn continue_from_a_survivor(site: &mut Site) -> Verdict {
    let survivor = any_member(site);
    let lost: Vec<usize> = site.members(PRODUCTION).into_iter().filter(|host| *host != survivor).collect();
    let stopped = if site.draw(2) == 0 { &lost[..] } else { &[] };
    lost.iter().for_each(|host| site.hosts[*host].is_cut_off = true);
    stopped.iter().for_each(|host| site.stop(*host));

    let has_consent = site.draw(2) == 0;
    let successors = vec![survivor, site.spare_host(), site.spare_host()];
    site.wipe(survivor);
    successors.iter().for_each(|host| site.hosts[*host].list.clone_from(&successors));
    site.write_seed(survivor, Some(PRODUCTION), has_consent);
    site.start(survivor);
    site.start_all(&successors[1..]);

    lost.iter().for_each(|host| site.hosts[*host].is_cut_off = false);
    site.start_all(stopped);
    require(all_run_in(site, &successors, RECOVERED), "the recovered cluster does not serve")?;
    if !has_consent {
        require(all_run_in(site, &lost, PRODUCTION), "a rehearsal stops production")?;
        return require(
            lost.is_empty() || site.hosts[survivor].has_seen_foreign_call,
            "two clusters go unnoticed",
        );
    }

    let serves = |site: &Site| lost.iter().any(|host| site.runs_in(*host, PRODUCTION));
    require(!serves(site), "a replaced member serves")?;
    site.stop(survivor);
    site.start_all(&lost);
    require(!serves(site), "a replaced member serves while its successor is down")
}

/// Starts a seed on a spare host, with a list that names the host of production's next member.
fn rehearse_beside_a_new_member(site: &mut Site) -> Verdict {
    let [rehearsal, new] = [site.spare_host(), site.spare_host()];
    site.hosts[rehearsal].list = vec![rehearsal, new, any_member(site)];
    let source = (site.draw(2) == 0).then_some(PRODUCTION);
    site.write_seed(rehearsal, source, false);

    site.add_member(PRODUCTION, new);
    site.hosts[new].list = site.members(PRODUCTION);
    site.start_all(&[rehearsal, new]);

    require(
        all_run_in(site, &site.members(PRODUCTION), PRODUCTION),
        "a rehearsal takes a member of production",
    )?;
    require(matches!(site.hosts[rehearsal].directory, Directory::Seed(_)), "a seed starts beside a quorum")
}

/// Returns the violations in the first `cases` lifetimes that end in `incident`, each with its case.
fn violations(
    incident: Incident,
    cases: u64,
    removed: Option<Rule>,
) -> impl Iterator<Item = (u64, &'static str)> {
    (0..cases).filter_map(move |case| {
        let mut site = Site::new(case, removed);
        live(&mut site).and_then(|()| incident(&mut site)).err().map(|violation| (case, violation))
    })
}

/// `TENURE_LONG=1` runs more cases.
#[test]
fn rules_hold_in_clusters_that_have_changed() {
    let cases = if tenure_harness::long() { 1_000 } else { tenure_harness::size(10, 60) };
    for incident in [clone_a_host, restore_everything, continue_from_a_survivor, rehearse_beside_a_new_member]
    {
        assert_eq!(violations(incident, cases, None).next(), None);
    }
}

/// In this case, the new member responds as empty, and joins before production responds.
#[test]
fn seed_notices_a_member_that_joins_between_two_responses() {
    let mut site = Site::new(375, None);
    assert_eq!(live(&mut site).and_then(|()| rehearse_beside_a_new_member(&mut site)), Ok(()));
}

#[test]
#[ignore = "takes too long for the default run"]
fn model_fails_without_any_one_rule() {
    let removals: [(Rule, Incident, &str); 8] = [
        (Rule::CallOwnAddress, clone_a_host, "a copy serves beside its original"),
        (Rule::MarkDirectory, clone_a_host, "a copy takes over"),
        (Rule::Invite, restore_everything, "a seed's member founds an empty cluster"),
        (Rule::AnnounceFounding, restore_everything, "a seed's member founds an empty cluster"),
        (Rule::StopPredecessor, continue_from_a_survivor, "a replaced member serves"),
        (
            Rule::MarkDirectory,
            continue_from_a_survivor,
            "a replaced member serves while its successor is down",
        ),
        (Rule::RequireConsent, continue_from_a_survivor, "a rehearsal stops production"),
        (Rule::ExplicitFounding, restore_everything, "a waiting member founds an empty cluster"),
    ];

    for (rule, incident, expected) in removals {
        let is_found = violations(incident, 3_000, Some(rule)).any(|(_, violation)| violation == expected);
        assert!(is_found, "without {rule:?}, no case shows that {expected}");
    }
}
