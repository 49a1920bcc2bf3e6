//! One job with its runners on a server in memory. The runners do what a library does with an offer,
//! and time jumps from one event to the next.

use std::collections::BTreeMap;

use prost::Message;
use tenure_problems::Examination;
use tenure_proto::job::Record;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::*;
use tenure_recipes::job::runners::{Declaration, Seat, Turn, lag_ms};
use tenure_recipes::job::{self, Runner, Slot, Start};
use tenure_recipes::lock::Acquired;
use tenure_recipes::reads::{Freshness, Reads};
use tenure_recipes::step::Step;
use tenure_recipes::{Error, Primitives, Token};

use crate::lock::fixture::{Fixture, exclusive, request};

pub const NAME: &str = "job";
const SCHEDULE_KEY: &[u8] = b"/_tenure/job/job/schedule";

pub struct World {
    fixture: Fixture,
    pub now_ms: i64,
    pub hosts: BTreeMap<String, Host>,
    /// The host, the token and the end of the run in progress.
    running: Option<(String, i64, i64)>,
    backup: Vec<KeyValue>,
    noticed_revision: i64,
    last_id: i64,
    pub events: Vec<(i64, Event)>,
}

#[derive(Default)]
pub struct Host {
    pub takes_ms: i64,
    pub exit_code: i64,
    /// The time by which its clock is ahead.
    pub clock_ms: i64,
    /// A frozen runner ignores its offers.
    pub is_frozen: bool,
    pub request: Option<ServeJobRequest>,
    seat: Option<Seat>,
    offered: Option<Turn>,
    session: i64,
}

pub enum Event {
    Started(Record),
    Finished(Record),
    Ignored(String),
    Gap(JobGap),
}

impl World {
    pub fn new(now_ms: i64) -> World {
        let fixture = Fixture::default();
        // No real cluster has the ID 0.
        fixture.store.restore();
        let (hosts, backup, events) = Default::default();
        World { fixture, now_ms, hosts, running: None, backup, noticed_revision: 1, last_id: 0, events }
    }

    pub fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.entry(name.to_owned()).or_default()
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a runner process.
    pub fn serve(&mut self, name: &str, schedule: JobSchedule) -> Result<(), Error> {
        let request = ServeJobRequest {
            name: NAME.into(),
            schedule: Some(schedule),
            host: name.into(),
            ..Default::default()
        };
        self.host(name).request = Some(request);
        self.connect(name).inspect_err(|_| self.host(name).request = None)
    }

    /// Opens the stream of a runner, in place of any earlier one.
    pub fn connect(&mut self, name: &str) -> Result<(), Error> {
        self.disconnect(name);
        let (now_ms, lease) = (self.now_ms, self.new_lease());
        let host = self.host(name);
        let Some(request) = host.request.clone() else { return Ok(()) };
        let declaration = Declaration::of(ServeJobRequest { unix_ms: now_ms + host.clock_ms, ..request })?;

        let seat = declaration.seat(lease);
        let taken = seat.clone();
        self.fixture.run(|store| async move { declaration.join(&store, &taken, lease, now_ms).await })?;
        let cluster_id = self.fixture.store.cluster_id();
        let host = self.host(name);
        (host.seat, host.offered) = (Some(seat), None);
        host.request.as_mut().unwrap().declared_in = cluster_id;
        self.notice_gaps();
        Ok(())
    }

    pub fn disconnect(&mut self, name: &str) {
        if let Some(seat) = self.host(name).seat.take() {
            self.fixture.run(|store| async move { seat.leave(&store).await }).unwrap();
        }
    }

    /// Ends a process at once. A run in progress is interrupted.
    pub fn kill(&mut self, name: &str) {
        self.disconnect(name);
        self.host(name).request = None;
        if self.running.take_if(|(host, ..)| host == name).is_some() {
            self.fixture.store.expire(self.hosts[name].session);
            self.fixture.reconcile(NAME);
        }
    }

    pub fn back_up(&mut self) {
        self.backup = [SCHEDULE_KEY, b"once/"].iter().flat_map(|key| self.fixture.store.keys(key)).collect();
    }

    /// Continues as another cluster with the job of the backup. The runners lose their locks and reconnect.
    pub fn restore(&mut self) {
        if let Some((host, ..)) = self.running.take() {
            self.fixture.store.expire(self.hosts[&host].session);
            self.fixture.reconcile(NAME);
        }
        self.notice_gaps();
        let (mut deletion, mut writes) = (Step::default(), Step::default());
        deletion.delete(SCHEDULE_KEY);
        deletion.delete(Record::key(NAME));
        self.backup.iter().for_each(|kv| writes.put_bytes(kv.key.clone(), kv.value.to_vec(), 0));
        for step in [deletion, writes] {
            self.fixture.run(|store| async move { step.commit(&store).await }).unwrap();
        }
        self.noticed_revision = self.fixture.store.revision();

        self.fixture.store.restore_at(self.now_ms);
        for name in self.hosts.keys().cloned().collect::<Vec<_>>() {
            self.connect(&name).unwrap();
        }
    }

    /// Lets the runners work until `end_ms`.
    pub fn run_until(&mut self, end_ms: i64) {
        loop {
            let next_ms = self.work();
            if next_ms > end_ms {
                self.now_ms = end_ms;
                return;
            }
            self.now_ms = next_ms;
        }
    }

    /// Does the first thing that is due. Returns the time of the next.
    fn work(&mut self) -> i64 {
        let now_ms = self.now_ms;
        if let Some((host, token, _)) = self.running.take_if(|(.., end_ms)| *end_ms <= now_ms) {
            let exit_code = Some(self.hosts[&host].exit_code);
            let request = FinishJobRequest { name: NAME.into(), token, exit_code, error: None };
            let run = self.fixture.run(|store| async move { job::finish(&store, &request, now_ms).await });
            self.events.push((now_ms, Event::Finished(run.unwrap())));
            self.fixture.release(NAME, token);
        }

        let mut next_ms = self.running.as_ref().map_or(i64::MAX, |(.., end_ms)| *end_ms);
        let mut offers = Vec::new();
        for (name, host) in &mut self.hosts {
            let Some(seat) = host.seat.clone() else { continue };
            let lag_ms = lag_ms(now_ms, now_ms + host.clock_ms).unwrap();
            let outlook = self.fixture.run(|store| async move { seat.look(&store, now_ms - lag_ms).await });
            let outlook = outlook.unwrap().expect("a runner keeps its seat");
            assert!(outlook.until_unix_ms > now_ms - lag_ms, "a runner would spin: {outlook:?}");
            next_ms = next_ms.min(outlook.until_unix_ms.saturating_add(lag_ms));

            let turn = outlook.turn.filter(|turn| turn.is_own);
            if std::mem::replace(&mut host.offered, turn) != turn && turn.is_some() {
                offers.push((name.clone(), lag_ms));
            }
        }
        assert!(offers.iter().filter(|(_, lag_ms)| *lag_ms == 0).count() <= 1, "offers to {offers:?}");

        for (name, _) in &offers {
            if self.hosts[name].is_frozen {
                self.events.push((now_ms, Event::Ignored(name.clone())));
            } else {
                self.start(name, None).unwrap();
            }
        }
        if offers.is_empty() { next_ms } else { now_ms }
    }

    /// Tries the lock, and starts the slot of an outside scheduler's `trigger` or else the offered work.
    /// Returns `None` if the lock is held.
    pub fn start(&mut self, name: &str, trigger: Option<JobTrigger>) -> Result<Option<Start>, Error> {
        let now_ms = self.now_ms;
        let clock_ms = now_ms + self.host(name).clock_ms;
        let slot =
            trigger.map(|trigger| Slot::of(&JobTrigger { unix_ms: clock_ms, ..trigger })).transpose()?;
        if let Some(slot) = slot.clone() {
            self.fixture.run(|store| async move { job::note_skip(&store, NAME, &slot, now_ms).await })?;
        }

        let session = self.new_lease();
        let Acquired::Granted { grants, .. } =
            self.fixture.try_acquire(request(session, "a", &[exclusive(NAME)]))?
        else {
            return Ok(None);
        };
        let token = grants[0].token;
        let runner = Runner { host: name.into(), pid: 0, token: Token(token), unix_ms: now_ms };
        let start = self.fixture.run(|store| async move {
            match slot {
                Some(slot) => job::start(&store, NAME, &slot, &runner).await,
                None => {
                    job::start_offered(&store, NAME, JobOffer { unix_ms: now_ms }, &runner, clock_ms).await
                }
            }
        });

        self.notice_gaps();
        if let Ok(Start::Started(run)) = &start {
            self.events.extend(run.gap().map(|gap| (now_ms, Event::Gap(gap))));
            self.events.push((now_ms, Event::Started(run.clone())));
            self.host(name).session = session;
            self.running = Some((name.to_owned(), token, now_ms + self.hosts[name].takes_ms));
        } else {
            self.fixture.release(NAME, token);
        }
        start.map(Some)
    }

    pub fn status(&self) -> Option<JobScheduleStatus> {
        let now_ms = self.now_ms;
        self.fixture.run(|store| async move {
            let (_, agenda) = job::inspect(&store, NAME, now_ms).await.unwrap();
            Some(job::status(&store, NAME, &agenda?, now_ms).await.unwrap())
        })
    }

    /// Returns the condition of a new request.
    pub fn condition(&mut self) -> Option<JobCondition> {
        self.last_id += 1;
        Some(JobCondition { version: self.status()?.version, request_id: self.last_id.to_string() })
    }

    pub fn trigger(&mut self, request: TriggerJobRequest) -> Result<(), Error> {
        let now_ms = self.now_ms;
        self.fixture.run(|store| async move { job::trigger(&store, &request, now_ms).await }).map(drop)
    }

    pub fn pause(&mut self, request: PauseJobRequest) -> Result<(), Error> {
        let now_ms = self.now_ms;
        self.fixture.run(|store| async move { job::pause(&store, &request, now_ms).await })?;
        self.notice_gaps();
        Ok(())
    }

    pub fn problems(&self) -> Vec<Problem> {
        let (store, now_ms) = (&self.fixture.store, self.now_ms);
        let mut examination =
            Examination::new(now_ms).in_cluster(store.cluster_id()).recovered_at(store.recovered_unix_ms());
        store
            .keys(b"/_tenure/")
            .into_iter()
            .for_each(|kv| examination.add_key(&kv.key, || Some(kv.value.clone())));

        let (latest, _) =
            self.fixture.run(|store| async move { job::inspect(&store, NAME, now_ms).await }).unwrap();
        let is_interrupted = latest.as_ref().is_some_and(|latest| latest.is_interrupted);
        examination.add_job(NAME, latest.as_ref().map(|latest| &latest.run), is_interrupted);
        examination.finish().iter().map(tenure_problems::Problem::to_message).collect()
    }

    fn gap_at(&self, revision: i64) -> Option<JobGap> {
        let reads = Reads::default().key(SCHEDULE_KEY).at(revision);
        let found = self.fixture.run(|store| async move { reads.run(&store, Freshness::Linearizable).await });
        JobScheduleRecord::decode(found.unwrap().take_one()?.value).unwrap().gap
    }

    /// Records the gaps of all new revisions, as the event history does.
    fn notice_gaps(&mut self) {
        while self.noticed_revision < self.fixture.store.revision() {
            let [before, gap] = [0, 1].map(|step| self.gap_at(self.noticed_revision + step));
            self.events
                .extend(gap.filter(|gap| before != Some(*gap)).map(|gap| (self.now_ms, Event::Gap(gap))));
            self.noticed_revision += 1;
        }
    }

    /// Returns a lease that never expires by itself, because the store's own clock stands still.
    fn new_lease(&mut self) -> i64 {
        self.last_id += 1;
        let id = self.last_id;
        self.fixture.run(|store| async move { store.grant(id, 10).await }).unwrap();
        id
    }
}
