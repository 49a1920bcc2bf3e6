//! A client that watches across all kills, and resumes after the last revision it saw.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_harness::history::check::first_missed;
use tenure_harness::history::{Delivery, FinalHistory, Recorder, Watch, grpc};
use tenure_proto::etcdserverpb::WatchResponse;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Streaming;

use super::TIMEOUT;

pub struct Watcher {
    /// What has been received since the last audit.
    watch: Arc<Mutex<Watch>>,
    recorder: Recorder,
    task: Option<JoinHandle<()>>,
}

impl Watcher {
    /// Returns a watcher of all keys and one of the keys that the workers share.
    pub fn all_and_shared_keys(recorder: &Recorder) -> [Watcher; 2] {
        let watches = [Watch::new(b"\0", b"\0", 1), Watch::new(b"shared/", b"shared0", 1)];
        watches.map(|watch| Watcher {
            watch: Arc::new(Mutex::new(watch)),
            recorder: recorder.clone(),
            task: None,
        })
    }

    /// Resumes the watch unless it is already running.
    pub async fn resume(&mut self, endpoint: &str) {
        if self.task.is_some() {
            return;
        }

        let watch = self.watch.lock().clone();
        let stream = grpc::resume_watch(endpoint, &watch).await.expect("the server creates the watch");
        self.watch.lock().start_segment(0);
        self.task = Some(tokio::spawn(receive(stream, self.watch.clone(), self.recorder.clone())));
    }

    /// Waits until the watch has noticed that the server is gone.
    pub async fn wait_for_disconnect(&mut self) {
        if let Some(task) = self.task.take() {
            let result = tokio::time::timeout(TIMEOUT, task).await.expect("a watch outlived its server");
            result.expect("a watch found a fault; see above");
        }
    }

    /// Waits until the watch has reached the end of `history`, and returns what it has received
    /// since the last call.
    pub async fn take_received(&mut self, history: &FinalHistory) -> Watch {
        let deadline = Instant::now() + TIMEOUT;
        while let Some(revision) = self.first_missed(history) {
            let task = self.task.as_ref().expect("the watch is running");
            assert!(!task.is_finished(), "the watch ended before revision {revision}");
            assert!(Instant::now() < deadline, "the watch did not reach revision {revision}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        // The watch must not resume from before the end of the history, which may be compacted.
        let mut watch = self.watch.lock();
        let mut continuation = Watch::new(&watch.key, &watch.range_end, history.last_revision() + 1);
        continuation.start_segment(0);
        std::mem::replace(&mut *watch, continuation)
    }

    fn first_missed(&self, history: &FinalHistory) -> Option<i64> {
        first_missed(&self.watch.lock(), history)
    }
}

async fn receive(mut stream: Streaming<WatchResponse>, watch: Arc<Mutex<Watch>>, recorder: Recorder) {
    while let Ok(Some(response)) = stream.message().await {
        assert!(!response.canceled, "the watch was cancelled: {response:?}");
        watch.lock().record(Delivery::new(recorder.moment(), response));
    }
}
