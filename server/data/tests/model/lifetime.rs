//! A model of a cluster's lifetime. It is founded, grows, has members replaced and moved, and keeps
//! its stale lists. Then one incident happens. The real `Search`, `Returning` and check of peer calls
//! run in a random order of steps, and no violation is excused.

mod site;

use site::{Backup, Directory, Rule, Site, host_of};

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
        site.write_seed(0, None, true);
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
    site.update_member(PRODUCTION, old, new);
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
        site.write_seed(seed, Some(&site.save_backup(PRODUCTION)), true);
    }
    site.start_all(&members);

    let founders: Vec<_> = site.hosts.iter().filter(|host| host.has_founded_empty).collect();
    require(founders.iter().all(|host| !host.was_counted), "a seed's member founds an empty cluster")?;
    require(founders.is_empty() || !site.waits, "a waiting member founds an empty cluster")?;

    let can_succeed = !is_misplaced && founders.is_empty();
    require(!can_succeed || all_run_in(site, &members, RECOVERED), "a member misses the restored cluster")
}

/// Restores on one member's host and two new ones, while the other members are down or cut off. Then
/// those return.
fn continue_from_a_survivor(site: &mut Site) -> Verdict {
    let survivor = any_member(site);
    continue_from(site, survivor, &site.save_backup(PRODUCTION))
}

/// Does the same on a host to which a member has moved since the backup.
fn continue_from_a_moved_member(site: &mut Site) -> Verdict {
    let backup = site.save_backup(PRODUCTION);
    let [old, survivor] = [any_member(site), site.spare_host()];
    move_member(site, old, survivor);
    site.start_all(&[survivor]);
    continue_from(site, survivor, &backup)
}

fn continue_from(site: &mut Site, survivor: usize, backup: &Backup) -> Verdict {
    let lost: Vec<usize> = site.members(PRODUCTION).into_iter().filter(|host| *host != survivor).collect();
    let stopped = if site.draw(2) == 0 { &lost[..] } else { &[] };
    lost.iter().for_each(|host| site.hosts[*host].is_cut_off = true);
    stopped.iter().for_each(|host| site.stop(*host));

    let is_rehearsal = site.draw(2) == 0;
    let successors = vec![survivor, site.spare_host(), site.spare_host()];
    site.wipe(survivor);
    successors.iter().for_each(|host| site.hosts[*host].list.clone_from(&successors));
    site.write_seed(survivor, Some(backup), is_rehearsal);
    site.start(survivor);
    site.start_all(&successors[1..]);

    lost.iter().for_each(|host| site.hosts[*host].is_cut_off = false);
    site.start_all(stopped);
    require(all_run_in(site, &successors, RECOVERED), "the recovered cluster does not serve")?;
    if is_rehearsal {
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
    let source = (site.draw(2) == 0).then(|| site.save_backup(PRODUCTION));
    site.write_seed(rehearsal, source.as_ref(), true);

    site.add_member(PRODUCTION, new);
    site.hosts[new].list = site.members(PRODUCTION);
    site.start_all(&[rehearsal, new]);

    require(
        all_run_in(site, &site.members(PRODUCTION), PRODUCTION),
        "a rehearsal takes a member of production",
    )?;
    require(matches!(site.hosts[rehearsal].directory, Directory::Seed(_)), "a seed starts beside a quorum")
}

/// Runs a copy on a spare host, declared as a rehearsal or not. Production then adds that host, moves a
/// member to it, or reaches it by an outdated lookup.
fn reuse_the_host_of_a_copy(site: &mut Site) -> Verdict {
    let members = site.members(PRODUCTION);
    let [member, copy] = [any_member(site), site.spare_host()];
    let is_rehearsal = site.draw(2) == 0;
    site.hosts[copy].list = vec![copy];
    site.write_seed(copy, Some(&site.save_backup(PRODUCTION)), is_rehearsal);
    site.start_all(&[copy]);
    require(site.runs_in(copy, RECOVERED), "a copy does not serve")?;

    match site.draw(3) {
        0 => site.add_member(PRODUCTION, copy),
        1 => site.update_member(PRODUCTION, member, copy),
        _ => site.hosts[member].mistaken_for = Some(copy),
    }
    site.start_all(&[]);
    require(all_run_in(site, &members, PRODUCTION), "a copy stops production")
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
    for incident in [
        clone_a_host,
        restore_everything,
        continue_from_a_survivor,
        continue_from_a_moved_member,
        rehearse_beside_a_new_member,
        reuse_the_host_of_a_copy,
    ] {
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
    let removals: [(Rule, Incident, &str); 12] = [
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
        (Rule::PresumeSuccession, continue_from_a_moved_member, "a replaced member serves"),
        (Rule::RequireConsent, continue_from_a_moved_member, "a rehearsal stops production"),
        (Rule::RequireAddress, reuse_the_host_of_a_copy, "a copy stops production"),
        (Rule::RefuseHostOfCopy, reuse_the_host_of_a_copy, "a copy stops production"),
    ];

    for (rule, incident, expected) in removals {
        let is_found = violations(incident, 3_000, Some(rule)).any(|(_, violation)| violation == expected);
        assert!(is_found, "without {rule:?}, no case shows that {expected}");
    }
}
