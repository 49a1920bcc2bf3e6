//! Decides whether a membership change is allowed and which steps it takes, with etcd's checks in
//! etcd's order. Pure: everything it knows is passed in.

use std::collections::BTreeSet;

use tenure_proto::internal::membership_change::Operation;
use tenure_proto::internal::{AddMember, UpdateMember};
use tenure_proto::majority;

use crate::raft::Change;

/// Tenths of the leader's log that a learner must have before a client may promote it, as in etcd.
const READY_TENTHS: u64 = 9;

/// Reason why a change is refused. Depends only on the situation, not on which member leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    IdExists,
    PeerUrlsExist,
    NotFound,
    /// The started members would not be a quorum of the voters after the change.
    NotEnoughStarted,
    /// A quorum, or the member concerned, cannot be reached at the moment.
    Unhealthy,
    TooManyLearners,
    NotALearner,
    LearnerNotReady,
    BadPeerUrls,
    /// A cluster that was recovered from this one runs at the new peer URLs.
    HostRunsCopy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Value of `--strict-reconfig-check`.
    pub strict: bool,
    /// Value of `--max-learners`.
    pub learners_max: usize,
}

/// A member as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: u64,
    pub peer_urls: Vec<String>,
    /// Reported to clients as a learner. False for a new voter that is still catching up.
    pub learner: bool,
    /// Its vote already counts.
    pub is_voter: bool,
    pub started: bool,
    /// It responded recently, or it is the leader itself.
    pub connected: bool,
    pub is_local: bool,
    /// Last index at which its log matches the leader's.
    pub matched: u64,
}

/// The members, as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    pub members: Vec<MemberStatus>,
    pub removed: BTreeSet<u64>,
    /// Index of the entry that decided this membership.
    pub membership_index: u64,
    /// Last index in the leader's log.
    pub last_index: u64,
}

/// Next step of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Make this change, which completes the request.
    Last(Change),
    /// Make this change, then decide again.
    First(Change),
    /// Nothing to do: an earlier attempt made the change.
    Done,
}

impl ClusterStatus {
    /// Returns the next step of a requested change. `repeated` means that it was proposed before
    /// and may have been made already.
    pub fn step(&self, rules: Rules, operation: &Operation, repeated: bool) -> Result<Step, Refused> {
        match operation {
            Operation::Add(add) => self.add(rules, add, repeated),
            Operation::Remove(id) => self.remove(rules, *id, repeated),
            Operation::Update(update) => self.update(update),
            Operation::Promote(id) => self.promote(rules, *id, repeated),
        }
    }

    /// Returns whether the leader is connected to every member that has ever started.
    pub fn all_started_are_connected(&self) -> bool {
        self.members.iter().all(|member| member.connected || !member.started)
    }

    /// Returns a pending voter that is ready for promotion: it is connected, has replicated the
    /// latest membership entry, and is at most `lag` entries behind.
    pub fn ready_to_vote(&self, lag: u64) -> Option<u64> {
        let ready = |member: &&MemberStatus| {
            let caught_up =
                member.matched >= self.membership_index && member.matched + lag >= self.last_index;
            !member.is_voter && !member.learner && member.connected && caught_up
        };
        self.members.iter().find(ready).map(|member| member.id)
    }

    /// Returns the next step of adding a member. A `repeated` request is done if the member exists
    /// with the requested peer URLs. A new voter joins as a learner and is promoted later.
    fn add(&self, rules: Rules, add: &AddMember, repeated: bool) -> Result<Step, Refused> {
        let existing = self.get(add.id);
        if repeated && existing.is_some_and(|member| member.peer_urls == add.peer_urls) {
            return Ok(Step::Done);
        }

        if rules.strict {
            if !add.is_learner && !self.has_started_quorum_after_add() {
                return Err(Refused::NotEnoughStarted);
            }
            if !self.has_connected_quorum_after_add() {
                return Err(Refused::Unhealthy);
            }
        }

        if existing.is_some() || self.removed.contains(&add.id) {
            return Err(Refused::IdExists);
        }
        if self.is_any_url_taken(&add.peer_urls, None) {
            return Err(Refused::PeerUrlsExist);
        }
        let learners = self.members.iter().filter(|member| member.learner).count();
        if add.is_learner && learners >= rules.learners_max {
            return Err(Refused::TooManyLearners);
        }

        Ok(Step::Last(Change::Add {
            id: add.id,
            peer_urls: add.peer_urls.clone(),
            voter_wanted: !add.is_learner,
        }))
    }

    /// Returns the next step of a removal, which may be the promotion of another member. A
    /// `repeated` request is done if the member has been removed.
    fn remove(&self, rules: Rules, id: u64, repeated: bool) -> Result<Step, Refused> {
        let Some(member) = self.get(id) else {
            let done = repeated && self.removed.contains(&id);
            return if done { Ok(Step::Done) } else { Err(Refused::NotFound) };
        };

        if rules.strict && !member.learner {
            self.check_removal(member)?;
        }

        let has_other_voter = self.members.iter().any(|other| other.is_voter && other.id != id);
        if has_other_voter {
            return Ok(Step::Last(Change::Remove { id }));
        }
        // Without even a pending voter to take over, the cluster would have no voter left.
        if self.voters().all(|other| other.id == id) {
            return Err(Refused::NotEnoughStarted);
        }

        // This is the only active voter, so promote a pending voter before removing it.
        let lag_max = 0;
        let successor = self.ready_to_vote(lag_max).ok_or(Refused::Unhealthy)?;
        Ok(Step::First(Change::Promote { id: successor }))
    }

    /// Checks that both the started and the connected voters remain a quorum without this member.
    fn check_removal(&self, member: &MemberStatus) -> Result<(), Refused> {
        let remaining = || self.voters().filter(|other| other.id != member.id);
        let started = remaining().filter(|other| other.started).count();
        if started < majority(remaining().count()) {
            return Err(Refused::NotEnoughStarted);
        }

        // Removing a disconnected member does not weaken the working quorum.
        if !member.connected && !member.is_local {
            return Ok(());
        }

        let voters = self.voters().count();
        let connected = self.voters().filter(|member| member.connected).count();
        // `connected` includes the member to remove, so it must exceed the new quorum.
        let new_quorum = majority(voters - 1);
        if connected <= new_quorum {
            return Err(Refused::Unhealthy);
        }
        Ok(())
    }

    fn update(&self, update: &UpdateMember) -> Result<Step, Refused> {
        let existing = self.get(update.id).ok_or(Refused::NotFound)?;
        if self.is_any_url_taken(&update.peer_urls, Some(update.id)) {
            return Err(Refused::PeerUrlsExist);
        }

        if existing.peer_urls == update.peer_urls {
            return Ok(Step::Done);
        }
        Ok(Step::Last(Change::Move { id: update.id, peer_urls: update.peer_urls.clone() }))
    }

    /// Returns the next step of promoting a learner, which must be connected and caught up. A
    /// `repeated` request is done if the member is no longer a learner.
    fn promote(&self, rules: Rules, id: u64, repeated: bool) -> Result<Step, Refused> {
        let member = self.get(id).ok_or(Refused::NotFound)?;
        if !member.learner {
            return if repeated { Ok(Step::Done) } else { Err(Refused::NotALearner) };
        }
        // The learner must have replicated at least `READY_TENTHS` tenths of the log.
        let is_caught_up = member.matched * 10 >= self.last_index * READY_TENTHS;
        if !member.connected || !is_caught_up {
            return Err(Refused::LearnerNotReady);
        }

        // Count the learner as the started voter that it will be.
        let voters = self.voters().count() + 1;
        let started = self.voters().filter(|member| member.started).count() + 1;
        if rules.strict && started < majority(voters) {
            return Err(Refused::NotEnoughStarted);
        }

        Ok(Step::Last(Change::Promote { id }))
    }

    fn get(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the members that clients see as voters.
    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.learner)
    }

    /// Returns whether the started voters would still form a quorum after adding a voter.
    fn has_started_quorum_after_add(&self) -> bool {
        let voters = self.voters().count() + 1;
        let started = self.voters().filter(|member| member.started).count();
        // A cluster of one cannot grow to two in any other way.
        let is_second_voter = started == 1 && voters == 2;
        is_second_voter || started >= majority(voters)
    }

    /// Returns whether the connected voters would still form a quorum after adding a voter that is
    /// not yet reachable. Matches etcd 3.6.16.
    fn has_connected_quorum_after_add(&self) -> bool {
        let voters = self.voters().count();
        let connected = self.voters().filter(|member| member.connected).count();
        voters == 1 || connected >= majority(voters + 1)
    }

    fn is_any_url_taken(&self, peer_urls: &[String], except_id: Option<u64>) -> bool {
        let others = self.members.iter().filter(|member| Some(member.id) != except_id);
        others.flat_map(|member| &member.peer_urls).any(|url| peer_urls.contains(url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRICT: Rules = Rules { strict: true, learners_max: 1 };
    const LOOSE: Rules = Rules { strict: false, learners_max: 1 };
    /// Values for the `repeated` argument of [`ClusterStatus::step`].
    const FIRST_TRY: bool = false;
    const RETRY: bool = true;

    fn url(id: u64) -> String {
        format!("http://10.0.0.{id}:2380")
    }

    fn voter(id: u64) -> MemberStatus {
        MemberStatus {
            id,
            peer_urls: vec![url(id)],
            is_voter: true,
            started: true,
            connected: true,
            matched: 100,
            ..MemberStatus::default()
        }
    }

    fn down(id: u64) -> MemberStatus {
        MemberStatus { connected: false, ..voter(id) }
    }

    fn unstarted(id: u64) -> MemberStatus {
        MemberStatus { is_voter: false, started: false, connected: false, matched: 0, ..voter(id) }
    }

    fn learner(id: u64, matched: u64) -> MemberStatus {
        MemberStatus { learner: true, is_voter: false, matched, ..voter(id) }
    }

    /// Returns a cluster that member 1 leads.
    fn cluster(others: impl IntoIterator<Item = MemberStatus>) -> ClusterStatus {
        let leader = MemberStatus { is_local: true, ..voter(1) };
        let members = std::iter::once(leader).chain(others).collect();
        ClusterStatus { members, removed: BTreeSet::from([99]), membership_index: 50, last_index: 100 }
    }

    fn add(id: u64) -> Operation {
        Operation::Add(AddMember { id, peer_urls: vec![url(id)], is_learner: false })
    }

    fn add_learner(id: u64) -> Operation {
        Operation::Add(AddMember { id, peer_urls: vec![url(id)], is_learner: true })
    }

    fn refused(status: &ClusterStatus, operation: &Operation) -> Option<Refused> {
        status.step(STRICT, operation, FIRST_TRY).err()
    }

    #[test]
    fn add_requires_a_started_and_connected_quorum() {
        let added = Change::Add { id: 7, peer_urls: vec![url(7)], voter_wanted: true };
        for others in [vec![], vec![voter(2)], vec![voter(2), voter(3)]] {
            assert_eq!(cluster(others).step(STRICT, &add(7), FIRST_TRY), Ok(Step::Last(added.clone())));
        }
        assert_eq!(refused(&cluster([unstarted(2)]), &add(7)), Some(Refused::NotEnoughStarted));

        // Observed on etcd 3.6.16: one of four voters may be down, even if it never started, and
        // one of five, but not two.
        for others in [vec![voter(2), voter(3), unstarted(4)], vec![voter(2), voter(3), voter(4), down(5)]] {
            assert_eq!(
                cluster(others.clone()).step(STRICT, &add(7), FIRST_TRY),
                Ok(Step::Last(added.clone()))
            );
            assert!(cluster(others).step(STRICT, &add_learner(7), FIRST_TRY).is_ok());
        }

        let five = cluster([voter(2), voter(3), down(4), down(5)]);
        assert_eq!(refused(&five, &add_learner(7)), Some(Refused::Unhealthy));
        assert_eq!(refused(&cluster([down(2)]), &add_learner(7)), Some(Refused::Unhealthy));
        assert_eq!(refused(&cluster([voter(2), down(3)]), &add(7)), Some(Refused::Unhealthy));
        assert!(cluster([voter(2), down(3)]).step(LOOSE, &add(7), FIRST_TRY).is_ok());
    }

    #[test]
    fn ids_and_peer_urls_must_be_unique() {
        let two = cluster([voter(2)]);
        assert_eq!(refused(&two, &add(2)), Some(Refused::IdExists));
        assert_eq!(refused(&two, &add(99)), Some(Refused::IdExists));

        let duplicate_url =
            Operation::Add(AddMember { id: 7, peer_urls: vec![url(7), url(2)], is_learner: false });
        assert_eq!(refused(&two, &duplicate_url), Some(Refused::PeerUrlsExist));
        assert_eq!(two.step(STRICT, &add(2), RETRY), Ok(Step::Done));
        assert_eq!(refused(&cluster([learner(2, 0)]), &add_learner(7)), Some(Refused::TooManyLearners));

        let update_url = |to| Operation::Update(UpdateMember { id: 2, peer_urls: vec![url(to)] });
        assert_eq!(refused(&two, &update_url(1)), Some(Refused::PeerUrlsExist));
        assert_eq!(two.step(STRICT, &update_url(2), FIRST_TRY), Ok(Step::Done));
        let change = Change::Move { id: 2, peer_urls: vec![url(8)] };
        assert_eq!(two.step(STRICT, &update_url(8), FIRST_TRY), Ok(Step::Last(change)));
    }

    #[test]
    fn remove_must_leave_a_working_quorum() {
        let removed = |id| Ok(Step::Last(Change::Remove { id }));
        let three = || cluster([voter(2), voter(3)]);
        assert_eq!(three().step(STRICT, &Operation::Remove(2), FIRST_TRY), removed(2));
        assert_eq!(three().step(STRICT, &Operation::Remove(1), FIRST_TRY), removed(1));

        let one_down = cluster([voter(2), down(3)]);
        assert_eq!(one_down.step(STRICT, &Operation::Remove(3), FIRST_TRY), removed(3));
        assert_eq!(refused(&one_down, &Operation::Remove(2)), Some(Refused::Unhealthy));
        assert_eq!(one_down.step(LOOSE, &Operation::Remove(2), FIRST_TRY), removed(2));

        assert_eq!(cluster([voter(2)]).step(STRICT, &Operation::Remove(1), FIRST_TRY), removed(1));
        assert_eq!(refused(&cluster([]), &Operation::Remove(1)), Some(Refused::NotEnoughStarted));
        assert_eq!(cluster([]).step(LOOSE, &Operation::Remove(1), FIRST_TRY), Err(Refused::NotEnoughStarted));

        let with_learner = cluster([learner(2, 0)]);
        assert_eq!(with_learner.step(STRICT, &Operation::Remove(2), FIRST_TRY), removed(2));
        assert_eq!(refused(&with_learner, &Operation::Remove(1)), Some(Refused::NotEnoughStarted));

        assert_eq!(refused(&three(), &Operation::Remove(99)), Some(Refused::NotFound));
        assert_eq!(three().step(STRICT, &Operation::Remove(99), RETRY), Ok(Step::Done));
    }

    /// Member 2 was added as a voter and is still catching up. The only vote stays until it is
    /// done.
    #[test]
    fn last_voter_is_removed_only_after_a_promotion() {
        let catching_up = |matched| MemberStatus { is_voter: false, matched, ..voter(2) };
        let step = cluster([catching_up(100)]).step(STRICT, &Operation::Remove(1), FIRST_TRY);
        assert_eq!(step, Ok(Step::First(Change::Promote { id: 2 })));
        assert_eq!(refused(&cluster([catching_up(99)]), &Operation::Remove(1)), Some(Refused::Unhealthy));
    }

    #[test]
    fn learner_promotion_requires_90_percent_of_the_log() {
        let promoted = Ok(Step::Last(Change::Promote { id: 2 }));
        assert_eq!(cluster([learner(2, 90)]).step(STRICT, &Operation::Promote(2), FIRST_TRY), promoted);
        assert_eq!(
            refused(&cluster([learner(2, 89)]), &Operation::Promote(2)),
            Some(Refused::LearnerNotReady)
        );

        let disconnected = MemberStatus { connected: false, ..learner(2, 100) };
        assert_eq!(refused(&cluster([disconnected]), &Operation::Promote(2)), Some(Refused::LearnerNotReady));
        assert_eq!(refused(&cluster([voter(2)]), &Operation::Promote(2)), Some(Refused::NotALearner));
        assert_eq!(refused(&cluster([]), &Operation::Promote(2)), Some(Refused::NotFound));
    }

    #[test]
    fn pending_voter_is_ready_once_caught_up() {
        let pending_voter = |matched| MemberStatus { is_voter: false, started: false, matched, ..voter(2) };
        assert_eq!(cluster([pending_voter(95)]).ready_to_vote(10), Some(2));
        assert_eq!(cluster([pending_voter(89)]).ready_to_vote(10), None);

        let short_log = ClusterStatus { membership_index: 3, last_index: 5, ..cluster([pending_voter(2)]) };
        assert_eq!(short_log.ready_to_vote(10), None, "the member lacks the entry that added it");
        assert_eq!(cluster([learner(2, 100), voter(3)]).ready_to_vote(10), None);

        let disconnected = MemberStatus { connected: false, ..pending_voter(100) };
        assert_eq!(cluster([disconnected]).ready_to_vote(10), None);
    }
}
