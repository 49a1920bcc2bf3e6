//! Compares the log with a list under random requests, restarts and power cuts.

use proptest::prelude::*;
use tenure_disk::Loss;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Single(Request),
    /// Several requests that are made together, so that they are written as one batch.
    Batch(Vec<Request>),
    Reopen,
    /// The disk fails after this many further changes. Then the process dies, and with a `loss` the
    /// power fails too.
    Crash {
        after: u64,
        loss: Option<Loss>,
    },
    /// One sync fails, and then the process dies.
    FailSync,
}

#[derive(Clone, Debug)]
enum Request {
    Append {
        count: u64,
        size: usize,
        term: u64,
    },
    Vote(u64),
    /// Truncates this many entries at the end.
    Truncate(u64),
    /// Purges all entries but this many. A negative number purges beyond the last entry.
    Purge(i64),
    Commit,
}

fn request() -> impl Strategy<Value = Request> {
    prop_oneof![
        6 => (1..5u64, prop_oneof![0..40usize, 300..600usize, 0..3000usize], 0..2u64)
            .prop_map(|(count, size, term)| Request::Append { count, size, term }),
        2 => (1..9u64).prop_map(Request::Vote),
        1 => (0..6u64).prop_map(Request::Truncate),
        2 => (-2..6i64).prop_map(Request::Purge),
        1 => Just(Request::Commit),
    ]
}

fn loss() -> impl Strategy<Value = Option<Loss>> {
    prop_oneof![
        Just(None),
        Just(Some(Loss::Everything)),
        Just(Some(Loss::Nothing)),
        (0..6000u64).prop_map(|bytes| Some(Loss::After(bytes))),
        any::<u64>().prop_map(|seed| Some(Loss::Pages(seed))),
        any::<u64>().prop_map(|seed| Some(Loss::Sectors(seed))),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => request().prop_map(Step::Single),
        4 => prop::collection::vec(request(), 1..6).prop_map(Step::Batch),
        1 => Just(Step::Reopen),
        3 => (0..25u64, loss()).prop_map(|(after, loss)| Step::Crash { after, loss }),
        1 => Just(Step::FailSync),
    ]
}

/// The expected content of the log, and the alternatives if a crash interrupts pending requests.
#[derive(Clone)]
struct Model {
    current: Content,
    term: u64,
    /// Contents that are possible after a crash: the last acknowledged one and all later ones, in
    /// order.
    possible: Vec<Content>,
    committed: Vec<Option<LogId>>,
}

impl Model {
    fn new() -> Model {
        let current = Content { vote: None, purged: None, last: None, entries: Vec::new() };
        Model { possible: vec![current.clone()], current, term: 1, committed: vec![None] }
    }

    /// Sends a request to the log, and changes the model accordingly.
    fn request(&mut self, wal: &Wal, next_request: Request) {
        match next_request {
            Request::Append { count, size, term } => {
                self.term += term;
                let next = self.current.last.map_or(1, |last| last.index + 1);
                let entries: Vec<_> =
                    (next..next + count).map(|index| entry(id(self.term, index), size)).collect();
                wal.append(entries.clone(), |_| {});
                // A long append may take several batches.
                for (id, payload) in entries {
                    self.current.last = Some(id);
                    self.current.entries.push((id, payload));
                    self.possible.push(self.current.clone());
                }
            }
            Request::Vote(term) => {
                wal.save_vote(vote(term), |_| {});
                self.current.vote = Some(vote(term));
            }
            Request::Truncate(back) => {
                let keep = self.current.entries.len().saturating_sub(back as usize);
                self.current.entries.truncate(keep);
                self.current.last = self.current.entries.last().map(|(id, _)| *id).or(self.current.purged);
                wal.truncate_after(self.current.last.map(|last| last.index));
            }
            Request::Purge(kept) => {
                let Some(last) = self.current.last else { return };
                let upto = last.index.saturating_add_signed(-kept);
                let known = self.current.entries.iter().find(|(id, _)| id.index == upto);
                let upto = known.map_or(id(self.term, upto), |(id, _)| *id);
                if self.current.purged.is_some_and(|purged| purged.index >= upto.index) {
                    return;
                }

                wal.purge(upto);
                self.current.purged = Some(upto);
                self.current.entries.retain(|(id, _)| id.index > upto.index);
                self.current.last = self.current.entries.last().map(|(id, _)| *id).or(Some(upto));
            }
            Request::Commit => {
                self.committed.push(self.current.last);
                wal.save_committed(self.current.last);
            }
        }

        self.possible.push(self.current.clone());
    }

    /// Records that all requests so far have been acknowledged.
    fn acknowledged(&mut self) {
        self.possible = vec![self.current.clone()];
    }

    fn check(&self, wal: &Wal) {
        assert_eq!(content(wal), self.current);
        for (id, _) in &self.current.entries {
            assert_eq!(wal.id(id.index), Some(*id));
        }
    }

    /// Adopts the content found after a crash, which must be one of the possible ones.
    fn recovered(&mut self, wal: &Wal) {
        let found = content(wal);
        assert!(self.possible.contains(&found), "found {found:?}\npossible {:?}", self.possible);
        assert!(self.committed.contains(&wal.committed()));
        self.current = found;
        self.acknowledged();
    }
}

fn run(steps: Vec<Step>, direct: bool, options: WalOptions) {
    let disk = FakeDisk::default();
    if direct {
        disk.allow_direct_writes();
    }
    let reopen = || Wal::open(Arc::new(disk.clone()), Path::new(DIR), options.clone());
    let mut wal = reopen().unwrap();
    let mut model = Model::new();
    let mut pending_loss = None;

    for step in steps {
        match step {
            Step::Single(next_request) => model.request(&wal, next_request),
            Step::Batch(requests) => {
                // Requests made in a callback wait in the queue until it returns.
                let shared = Arc::new(Mutex::new(model));
                let handle = wal.clone();
                let shared_model = shared.clone();
                wal.append(Vec::new(), move |_| {
                    for next_request in requests {
                        shared_model.lock().request(&handle, next_request);
                    }
                });
                model = shared.lock().clone();
            }
            Step::Reopen => {
                drop(wal);
                // If the disk is about to fail, this attempt may fail too. It must not lose
                // anything.
                wal = reopen().unwrap_or_else(|_| {
                    crash(&disk, pending_loss.take().flatten());
                    reopen().unwrap()
                });
                model.recovered(&wal);
            }
            Step::Crash { after, loss } => {
                disk.fail_after(after);
                pending_loss = Some(loss);
            }
            Step::FailSync => disk.fail_sync_after(0),
        }

        if wal.stop_reason().is_none() {
            model.check(&wal);
            model.acknowledged();
        } else {
            drop(wal);
            crash(&disk, pending_loss.take().flatten());
            wal = reopen().unwrap();
            model.recovered(&wal);
        }
    }
}

fn crash(disk: &FakeDisk, loss: Option<Loss>) {
    match loss {
        Some(loss) => disk.cut_power(loss),
        None => disk.end_faults(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(tenure_harness::size(150, 1_500)) })]

    /// After any crash, the log holds everything acknowledged, and possibly a first part of the
    /// pending requests.
    #[test]
    fn log_matches_list_model_across_crashes(steps in prop::collection::vec(step(), 1..40), split: bool, large: bool, direct: bool) {
        let batch_bytes_max = if split { 1500 } else { 4 << 20 };
        let segment_bytes = if large { 32 << 10 } else { 4 << 10 };
        run(steps, direct, WalOptions { batch_bytes_max, segment_bytes, ..small_options() });
    }
}
