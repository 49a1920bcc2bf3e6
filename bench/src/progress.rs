//! The progress bar, drawn on standard error only if that is a terminal and `--quiet` is not set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::AbortHandle;

/// Interval between two redraws. It is long because drawing takes CPU time from the server.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// Setting that shows or hides all progress bars.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Shown,
    Hidden,
}

/// The progress bar of one phase. It is cleared on drop.
pub(crate) struct Bar {
    done: Arc<AtomicU64>,
    drawing: Option<(ProgressBar, AbortHandle)>,
}

impl Progress {
    /// Starts a bar. It shows the count if `total` is known, otherwise the elapsed time.
    pub(crate) fn start(self, label: &'static str, total: Option<u64>, duration: Duration) -> Bar {
        let done = Arc::new(AtomicU64::new(0));
        let drawing = (self == Self::Shown).then(|| draw(label, total, duration, done.clone()));
        Bar { done, drawing }
    }
}

impl Bar {
    pub(crate) fn add(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        if let Some((bar, task)) = &self.drawing {
            task.abort();
            bar.finish_and_clear();
        }
    }
}

/// Creates a bar, and spawns the task that redraws it from the counter `done`.
fn draw(
    label: &'static str,
    total: Option<u64>,
    duration: Duration,
    done: Arc<AtomicU64>,
) -> (ProgressBar, AbortHandle) {
    let milliseconds = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let style = ProgressStyle::with_template("{prefix:>14} {wide_bar} {msg}").expect("the template is valid");
    let bar = ProgressBar::new(total.unwrap_or(milliseconds)).with_style(style).with_prefix(label);

    let task_bar = bar.clone();
    let task = tokio::spawn(async move {
        let start = Instant::now();
        loop {
            tokio::time::sleep(REDRAW_INTERVAL).await;

            let count = done.load(Ordering::Relaxed);
            let elapsed = start.elapsed();
            let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            task_bar.set_position(if total.is_some() { count } else { elapsed_ms });
            task_bar.set_message(format!("{count}, {:.0}/s", count as f64 / elapsed.as_secs_f64()));
        }
    });
    (bar, task.abort_handle())
}
