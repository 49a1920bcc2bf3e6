//! Decides when to probe members, and which one to move to. These are the numbers of "The choice of
//! a member" in `docs/internals/holder-protocol.md`; `probes.rs` makes the calls.

use std::time::Duration;

use super::clock::Moment;

const PATIENCE_MIN: Duration = Duration::from_millis(250);
/// After a needless check, waiters cause none for this multiple of the patience.
const WAITER_PAUSE_FACTOR: u32 = 10;
/// The least saving for which a client moves.
pub(crate) const GAIN_MIN: Duration = Duration::from_millis(5);
/// Number of successful calls at a member before its first survey, which spares short-lived clients.
const CALLS_BEFORE_SURVEY: u32 = 3;
pub(crate) const SURVEY_INTERVAL: Duration = Duration::from_mins(1);

/// What a client has observed of its current member.
#[derive(Default)]
pub(crate) struct Choice {
    /// Turns surveys off.
    pub is_ordered: bool,
    usual_duration: Duration,
    answered_at: Option<Moment>,
    waiters_paused_until: Option<Moment>,
    is_checking: bool,
    successes: u32,
    is_surveying: bool,
    /// The time at which the last survey is outdated, and the Raft term in which it began.
    survey: Option<(Moment, u64)>,
}

impl Choice {
    pub fn patience(&self) -> Duration {
        (2 * self.usual_duration).max(PATIENCE_MIN)
    }

    /// Forgets what applied only to the previous member.
    pub fn change_member(&mut self) {
        *self =
            Choice { is_ordered: self.is_ordered, usual_duration: self.usual_duration, ..Choice::default() };
    }

    pub fn record_duration(&mut self, duration: Duration) {
        self.usual_duration = duration.max((7 * self.usual_duration + duration) / 8);
    }

    /// Records a successful call that may have waited. A quick one shows that the queue has gone.
    pub fn record_wait(&mut self, duration: Duration) {
        if duration < self.patience() {
            self.waiters_paused_until = None;
        }
    }

    pub fn record_response(&mut self, now: Moment) {
        self.answered_at = Some(now);
    }

    pub fn has_answered_since(&self, moment: Moment) -> bool {
        self.answered_at > Some(moment)
    }

    /// Returns the time at which an unanswered attempt calls for a check.
    pub fn check_due(&self, sent: Moment, may_wait: bool) -> Moment {
        let due = self.answered_at.map_or(sent, |answered| answered.max(sent)).after(self.patience());
        self.waiters_paused_until.filter(|_| may_wait).map_or(due, |paused| paused.max(due))
    }

    /// Returns false if a check is already running.
    pub fn begin_check(&mut self) -> bool {
        !std::mem::replace(&mut self.is_checking, true)
    }

    /// Records that the client stays with its member.
    pub fn end_check(&mut self, now: Moment) {
        self.is_checking = false;
        self.waiters_paused_until = Some(now.after(WAITER_PAUSE_FACTOR * self.patience()));
    }

    /// Counts a successful call, and returns whether it starts a survey.
    pub fn begin_survey(&mut self, duration: Duration, term: u64, now: Moment) -> bool {
        self.successes = self.successes.saturating_add(1);
        let is_due = match self.survey {
            None => self.successes > CALLS_BEFORE_SURVEY,
            Some((outdated_at, surveyed_term)) => now >= outdated_at || term != surveyed_term,
        };

        let begins = is_due && duration >= GAIN_MIN && !self.is_surveying && !self.is_ordered;
        self.is_surveying |= begins;
        begins
    }

    pub fn end_survey(&mut self, outdated_at: Moment, term: u64) {
        self.is_surveying = false;
        self.survey = Some((outdated_at, term));
    }
}

/// Returns the index of the cheapest of the other members, if it saves enough for a move.
pub(crate) fn faster_member(own_cost: Duration, other_costs: &[Option<Duration>]) -> Option<usize> {
    let known = other_costs.iter().enumerate().filter_map(|(index, cost)| Some(((*cost)?, index)));
    let (cost, index) = known.min()?;
    (own_cost.saturating_sub(cost) >= GAIN_MIN.max(own_cost / 4)).then_some(index)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn vectors(kind: &str) -> Vec<Value> {
        let file: Value = serde_json::from_str(include_str!("../../../conformance/members.json")).unwrap();
        file[kind].as_array().unwrap().clone()
    }

    fn millis(value: &Value) -> Option<Duration> {
        value.as_u64().map(Duration::from_millis)
    }

    fn at(millis: u64) -> Moment {
        Moment(Duration::from_millis(millis))
    }

    #[test]
    fn patience_follows_the_shared_vectors() {
        for vector in vectors("patience") {
            let mut choice = Choice::default();
            for call in vector["calls_ms"].as_array().unwrap() {
                choice.record_duration(millis(call).unwrap());
            }
            assert_eq!(Some(choice.patience()), millis(&vector["patience_ms"]), "{vector}");
        }
    }

    #[test]
    fn moves_follow_the_shared_vectors() {
        for vector in vectors("moves") {
            let others: Vec<_> = vector["others_ms"].as_array().unwrap().iter().map(millis).collect();
            let index = faster_member(millis(&vector["own_ms"]).unwrap(), &others);
            assert_eq!(index.map(|index| index as u64), vector["to"].as_u64(), "{vector}");
        }
    }

    #[test]
    fn needless_check_delays_only_the_checks_of_waiters() {
        let mut choice = Choice::default();
        choice.record_response(at(100));
        assert_eq!(choice.check_due(at(0), true), at(350));

        choice.end_check(at(400));
        assert_eq!(choice.check_due(at(500), true), at(2_900));
        assert_eq!(choice.check_due(at(500), false), at(750));

        choice.record_wait(PATIENCE_MIN);
        assert_eq!(choice.check_due(at(500), true), at(2_900));
        choice.record_wait(GAIN_MIN);
        assert_eq!(choice.check_due(at(500), true), at(750));
    }

    #[test]
    fn survey_repeats_in_a_new_term_or_when_it_is_outdated() {
        let mut choice = Choice::default();
        let begins = [(); 5].map(|()| choice.begin_survey(GAIN_MIN, 1, at(0)));
        assert_eq!(begins, [false, false, false, true, false]);

        for (duration, term, now, expected) in [
            (GAIN_MIN, 1, 9, false),
            (GAIN_MIN, 2, 9, true),
            (GAIN_MIN, 1, 10, true),
            (GAIN_MIN / 2, 2, 10, false),
        ] {
            choice.end_survey(at(10), 1);
            assert_eq!(choice.begin_survey(duration, term, at(now)), expected);
        }
    }
}
