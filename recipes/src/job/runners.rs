//! The runners of a job: processes that wait for its work. Each has a key, and the order of those keys
//! gives them *turns* of a few seconds, so that members offer work to one runner at a time without
//! a write. Turns only avoid a race: the job's lock and its record decide who starts a slot.

use prost::Message;
use tenure_proto::job::PERIOD_MAX;
use tenure_proto::tenure::v1::{JobRunner, JobSchedule, ServeJobRequest};

use super::agenda::{Agenda, Work};
use super::calendar::Calendar;
use super::calls::check_host;
use super::slot::SKEW_MIN_S;
use super::stored::{ATTEMPTS_MAX, Job, KIND, contention_error, runner_keys, schedule_key};
use crate::key::{ROOT, derived_lease, hexadecimal};
use crate::lock::keys::{self as lock_keys, Keys, ORIGINAL, UPGRADED};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// Bounds of the length of a turn. Within them, every runner has a turn before the next slot.
const TURN_MIN_MS: i64 = 250;
const TURN_MAX_MS: i64 = 5_000;
const RETRIES_MAX: u32 = 1_000;

/// A validated request to serve a job.
pub struct Declaration {
    name: String,
    runner: JobRunner,
    calendar: Calendar,
    declared_in: u64,
    runner_unix_ms: i64,
}

/// The place of one runner among those of a job.
#[derive(Clone)]
pub struct Seat {
    name: String,
    key: Vec<u8>,
}

/// One turn for one piece of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    pub work: Work,
    number: i64,
    pub is_own: bool,
}

/// A runner's current turn, with the time and the keys that can end it.
#[derive(Debug)]
pub struct Outlook {
    /// `None` if no work is due, or the job's lock is held.
    pub turn: Option<Turn>,
    /// The outlook holds until this time, or until a key of `watched` changes after `revision`.
    pub until_unix_ms: i64,
    pub watched: (Vec<u8>, Vec<u8>),
    pub revision: i64,
}

/// Returns the time by which a runner's slots are held back, so that none starts more than five
/// minutes ahead of its clock. A member with a wrong clock could otherwise use up future slots.
pub fn lag_ms(member_unix_ms: i64, runner_unix_ms: i64) -> Result<i64, Refusal> {
    if runner_unix_ms <= 0 {
        let text = format!("unix_ms must be the runner's time in Unix milliseconds, got {runner_unix_ms}");
        return Err(Refusal::new(Reason::Invalid, text));
    }
    Ok((member_unix_ms - runner_unix_ms).saturating_sub(SKEW_MIN_S * 1_000).max(0))
}

impl Declaration {
    pub fn of(request: ServeJobRequest) -> Result<Declaration, Refusal> {
        let ServeJobRequest { name, schedule, declared_in, unix_ms: runner_unix_ms, host, pid } = request;
        let JobSchedule { cron, time_zone, start_within_s, retries } = schedule.unwrap_or_default();
        crate::check::name("job", &name)?;
        check_host(&host)?;

        let invalid = |text: String| Err(Refusal::new(Reason::Invalid, text));
        let within_max_s = PERIOD_MAX.as_secs().cast_signed();
        if !(0..=within_max_s).contains(&start_within_s) {
            return invalid(format!(
                "start_within_s must be between 0 and {within_max_s} seconds, got {start_within_s}"
            ));
        }
        if retries > RETRIES_MAX {
            return invalid(format!("retries must be at most {RETRIES_MAX}, got {retries}"));
        }

        let calendar = Calendar::parse(&cron, &time_zone)?;
        let cron = calendar.expression().to_owned();
        let time_zone = calendar.zone().name().unwrap_or_default().to_owned();
        let schedule = Some(JobSchedule { cron, time_zone, start_within_s, retries });
        Ok(Declaration {
            name,
            runner: JobRunner { host, pid, schedule },
            calendar,
            declared_in,
            runner_unix_ms,
        })
    }

    /// Returns the seat with this `id`, which no other runner may have.
    pub fn seat(&self, id: i64) -> Seat {
        Seat { name: self.name.clone(), key: ROOT.key(&[KIND, &self.name, "runner", &hexadecimal(id)]) }
    }

    /// Takes `seat` for as long as `lease` lasts. Also stores the schedule, unless the runner has
    /// declared it in this cluster before: an old runner that reconnects must not undo a deployment.
    pub async fn join<P: Primitives>(
        &self,
        primitives: &P,
        seat: &Seat,
        lease: i64,
        unix_ms: i64,
    ) -> Result<(), Error> {
        let schedule = self.runner.schedule.clone().unwrap_or_default();
        let cluster_id = primitives.cluster_id();

        for _ in 0..ATTEMPTS_MAX {
            let mut job = Job::read_to_change(primitives, &self.name, unix_ms).await?;
            if job.agenda.is_none() {
                primitives.check_space(2 * self.name.len() + self.runner.encoded_len()).await?;
            }

            let is_declaring =
                job.agenda.is_none() || self.declared_in == 0 || self.declared_in != cluster_id;
            let new = || Agenda::new(schedule.clone(), self.calendar.clone(), cluster_id, unix_ms);
            let agenda = job.agenda.get_or_insert_with(new);
            agenda.repair(unix_ms, self.runner_unix_ms);
            if is_declaring {
                agenda.replace(schedule.clone(), self.calendar.clone(), unix_ms);
                agenda.stored.served = true;
            }

            let mut step = Step::default();
            step.put(seat.key.clone(), &self.runner, lease);
            if job.write(primitives, step).await? {
                return Ok(());
            }
        }
        Err(contention_error(&self.name))
    }
}

impl Seat {
    pub async fn leave<P: Primitives>(&self, primitives: &P) -> Result<(), Failure> {
        let mut step = Step::default();
        step.delete(self.key.clone());
        step.commit(primitives).await.map(drop)
    }

    /// Returns the runner's outlook at `unix_ms` from this member's state, or `None` if the runner has
    /// lost its seat or the job its schedule.
    pub async fn look<P: Primitives>(&self, primitives: &P, unix_ms: i64) -> Result<Option<Outlook>, Error> {
        let job = Job::read(primitives, &self.name, Freshness::Serializable, unix_ms).await?;
        let Some(agenda) = &job.agenda else { return Ok(None) };

        let next_unix_ms = agenda.calendar.next(unix_ms / 1_000).map_or(i64::MAX, |slot| slot * 1_000);
        let work = agenda.work(job.run.as_ref(), unix_ms);
        let mut outlook = Outlook {
            turn: None,
            until_unix_ms: work.map_or(next_unix_ms, |work| work.due_unix_ms.min(next_unix_ms)),
            watched: (schedule_key(&self.name), Vec::new()),
            revision: job.revision,
        };
        let Some(work) = work.filter(|work| work.is_due(unix_ms)) else { return Ok(Some(outlook)) };

        let (first_runner, end) = runner_keys(&self.name);
        let lock = Keys::new(&self.name);
        let reads = Reads::default()
            .count(lock.holders(ORIGINAL))
            .count(lock.holders(UPGRADED))
            .count((first_runner, self.key.clone()))
            .range((self.key.clone(), end), 1);
        let mut found = reads.run(primitives, Freshness::AtLeast(job.revision)).await?;
        let [holders, upgraded, ahead, others] = std::array::from_fn(|index| found.counts[index] as i64);
        if found.ranges.pop().unwrap_or_default().first().is_none_or(|kv| kv.key != self.key) {
            return Ok(None);
        }

        // Nothing can start before the holder has left, and everything is examined again then.
        if holders + upgraded > 0 {
            outlook.watched = ROOT.below(&[lock_keys::KIND, &self.name]);
            outlook.until_unix_ms = i64::MAX;
            return Ok(Some(outlook));
        }

        // The first turn depends on the job and the time, which spreads the runs over the runners.
        let runners = ahead + others;
        let turn_ms = ((next_unix_ms - work.due_unix_ms) / (runners + 1)).clamp(TURN_MIN_MS, TURN_MAX_MS);
        let number = (unix_ms - work.due_unix_ms).max(0) / turn_ms;
        let first = derived_lease(&[&work.due_unix_ms.to_be_bytes(), self.name.as_bytes()]) >> 16;
        outlook.turn = Some(Turn { work, number, is_own: (first + number) % runners == ahead });
        outlook.until_unix_ms = next_unix_ms.min(work.due_unix_ms + (number + 1) * turn_ms);
        Ok(Some(outlook))
    }
}
