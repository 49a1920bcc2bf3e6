//! A stop signal that ends a run early, so that Ctrl-C still prints the measurements so far.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::child;

/// Exit code by which shells report SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// A handle to the stop signal, for every task that waits or repeats.
#[derive(Clone)]
pub(crate) struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Returns a stop signal that is set by SIGINT, SIGTERM or SIGHUP. A second signal kills the
    /// started servers and exits immediately.
    pub(crate) fn on_signals() -> std::io::Result<Self> {
        let (sender, stop) = watch::channel(false);
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hang_up = signal(SignalKind::hangup())?;

        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hang_up.recv() => {}
                }

                let was_stopping = sender.send_replace(true);
                if was_stopping {
                    child::kill_all();
                    std::process::exit(EXIT_INTERRUPTED);
                }
            }
        });
        Ok(Self(stop))
    }

    pub(crate) fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the stop signal is set.
    pub(crate) async fn wait(&self) {
        if self.0.clone().wait_for(|is_set| *is_set).await.is_err() {
            // The sender is gone, so the signal can never be set.
            std::future::pending::<()>().await;
        }
    }
}
