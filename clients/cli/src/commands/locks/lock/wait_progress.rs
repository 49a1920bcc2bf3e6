//! Progress display while waiting for a lock: its holder, when it will be free, and the waiters
//! ahead. Nothing is drawn if standard error is not a terminal or if this process runs in the
//! shell's background.

use std::io::IsTerminal;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tenure_client::ReplaceableSession;
use tenure_client::proto::tenure::v1::{InspectLockResponse, LockMode, LockWaiter};

use crate::commands::inspection::queries::inspect_lock;
use crate::commands::inspection::why;
use crate::{duration, labels, output};

/// Interval between two queries of the lock's state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of waiters ahead that are named; there may be more.
const LISTED_WAITERS_MAX: usize = 3;
const LINES: usize = 4;
/// Time limit for clearing the lines.
const CLEAR_TIMEOUT: Duration = Duration::from_millis(200);

/// Shows the state of the lock for as long as the future is polled. `session` identifies this
/// client's position in the queue.
pub async fn show_progress(session: &ReplaceableSession, name: &str) -> ! {
    if !std::io::stderr().is_terminal() {
        std::future::pending::<!>().await;
    }

    let screen = Screen::start();
    loop {
        let session = session.current();
        if in_foreground()
            && let Ok(state) = inspect_lock(session.client(), name).await
        {
            screen.show(progress_lines(name, &state, session.id()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn in_foreground() -> bool {
    tcgetpgrp(std::io::stderr()).is_ok_and(|group| group == getpgrp())
}

/// A few lines that are redrawn in place, each cut at the terminal's edge, and cleared on drop. A
/// separate thread draws them, because a terminal that accepts no output, as after Ctrl-S, must not
/// delay the session's renewals.
struct Screen {
    /// `None` while it is being dropped.
    texts: Option<SyncSender<Vec<String>>>,
    /// Disconnects once the drawing thread has cleared the lines.
    cleared: Receiver<!>,
}

impl Screen {
    /// Starts the drawing thread. It sends nothing on `cleared`, but closes that channel once it
    /// has cleared the lines.
    fn start() -> Screen {
        let (texts, updates) = sync_channel(1);
        let (cleared_sender, cleared) = sync_channel(0);
        tokio::task::spawn_blocking(move || {
            draw(&updates);
            drop(cleared_sender);
        });
        Screen { texts: Some(texts), cleared }
    }

    fn show(&self, texts: Vec<String>) {
        if let Some(sender) = &self.texts {
            // An update that the terminal cannot accept yet is skipped.
            let _ = sender.try_send(texts);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Closing the channel ends the drawing thread.
        self.texts = None;
        // Wait until the lines are cleared, so that they do not mix with later output. The timeout
        // guards against a blocked terminal.
        let _ = self.cleared.recv_timeout(CLEAR_TIMEOUT);
    }
}

/// Draws each update until the channel closes, then clears the lines.
fn draw(updates: &Receiver<Vec<String>>) {
    let display = MultiProgress::new();
    let style = |template| ProgressStyle::with_template(template).expect("the template is valid");
    let line = |index| {
        let template = if index == 0 { "{spinner} {wide_msg}" } else { "  {wide_msg}" };
        display.add(ProgressBar::new_spinner().with_style(style(template)))
    };
    let lines: Vec<ProgressBar> = (0..LINES).map(line).collect();

    while let Ok(mut texts) = updates.recv() {
        texts.resize(LINES, String::new());
        for (line, text) in lines.iter().zip(texts) {
            line.set_message(text);
            line.tick();
        }
    }

    // Clearing fails only if the terminal is gone.
    let _ = display.clear();
}

/// Returns the progress lines for the waiter with this session.
fn progress_lines(name: &str, state: &InspectLockResponse, session: i64) -> Vec<String> {
    let waiters = &state.waiters;
    let own_index = waiters.iter().position(|waiter| waiter.session_id == session);
    let mut heading = format!("waiting for {name}");
    if let Some(index) = own_index {
        let age = duration::format_age(waiters[index].since_unix_ms);
        heading.push_str(&format!(" for {age}, position {} of {} in the queue", index + 1, waiters.len()));
    }

    // If this session is not listed, all listed waiters are ahead of it.
    let ahead = &waiters[..own_index.unwrap_or(waiters.len())];
    let mut lines = vec![heading];
    lines.extend(describe_blocker(state));
    lines.push(match ahead {
        [] => "no waiters ahead".to_owned(),
        ahead => format!("waiters ahead: {}", list_waiters(ahead)),
    });
    lines.iter().map(|text| output::escape(text)).collect()
}

/// Describes why the lock is unavailable and when it will become available.
fn describe_blocker(state: &InspectLockResponse) -> Vec<String> {
    if let Some(holder) = state.holders.first() {
        let other_count = state.holders.len() - 1;
        let others = if other_count > 0 { format!(" and {other_count} more") } else { String::new() };
        let shared = if holder.mode() == LockMode::Shared { " shared" } else { "" };
        let name = labels::display_name(&holder.labels, &holder.owner_id);
        let command = holder.labels.get("command").map(|command| format!(": {command}")).unwrap_or_default();
        // A negative remaining time means that it is unknown.
        let expiry = match holder.remaining_s {
            0.. => format!("or in {} if the holder is dead", duration::format_seconds(holder.remaining_s)),
            _ => "or when the holder's session expires".to_owned(),
        };
        return vec![
            format!(
                "held{shared} by {name}{others} for {}{command}",
                duration::format_age(holder.since_unix_ms)
            ),
            format!("available on release, {expiry}"),
        ];
    }

    if let Some(holder) = state.lock.as_ref().and_then(|lock| lock.revoked.first()) {
        return vec![why::describe_revoked(holder)];
    }
    match state.lock.as_ref().and_then(|lock| lock.delay.as_ref()) {
        Some(delay) => vec![
            match delay.lost_owner_id.as_str() {
                "" => "lock delay active".to_owned(),
                id => format!("lock delay active: holder {id} was lost"),
            },
            format!("free in {}", duration::format_seconds(delay.remaining_s)),
        ],
        None => vec!["the lock is being granted to the next waiter".to_owned()],
    }
}

fn list_waiters(waiters: &[LockWaiter]) -> String {
    let describe = |waiter: &LockWaiter| {
        let name = labels::display_name(&waiter.labels, &waiter.owner_id);
        format!("{name} for {}", duration::format_age(waiter.since_unix_ms))
    };
    let names: Vec<String> = waiters.iter().take(LISTED_WAITERS_MAX).map(describe).collect();
    match waiters.len().saturating_sub(LISTED_WAITERS_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use tenure_client::proto::tenure::v1::{LockDelay, LockHolder, LockSummary};

    use super::*;

    fn holder(id: &str) -> LockHolder {
        let labels = [("command".to_owned(), "sleep 60".to_owned())].into();
        let mode = LockMode::Exclusive.into();
        LockHolder { owner_id: id.into(), labels, mode, remaining_s: 12, ..LockHolder::default() }
    }

    fn waiter(session_id: i64) -> LockWaiter {
        LockWaiter { session_id, owner_id: format!("w{session_id}"), ..LockWaiter::default() }
    }

    #[test]
    fn progress_shows_holder_queue_and_expiry() {
        let waiters = (1..=6).map(waiter).collect();
        let held = InspectLockResponse { holders: vec![holder("h")], waiters, ..Default::default() };
        let shown = progress_lines("jobs", &held, 6);

        assert!(
            shown[0].starts_with("waiting for jobs for ")
                && shown[0].ends_with("position 6 of 6 in the queue")
        );
        assert!(shown[1].starts_with("held by h for ") && shown[1].ends_with(": sleep 60"), "{shown:?}");
        assert_eq!(shown[2], "available on release, or in 12s if the holder is dead");
        assert!(
            shown[3].starts_with("waiters ahead: w1 for ") && shown[3].ends_with(" and 2 more"),
            "{shown:?}"
        );
        assert_eq!(progress_lines("jobs", &held, 1)[3], "no waiters ahead");
        assert_eq!(progress_lines("jobs", &held, 7)[0], "waiting for jobs");

        let delay = LockDelay { remaining_s: 9, lost_owner_id: "gone".into(), ..LockDelay::default() };
        let lock = Some(LockSummary { delay: Some(delay), ..LockSummary::default() });
        let delayed = progress_lines("jobs", &InspectLockResponse { lock, ..Default::default() }, 1);
        assert!(delayed[1].contains("gone was lost") && delayed[2] == "free in 9s", "{delayed:?}");
        assert!(progress_lines("jobs", &InspectLockResponse::default(), 1).len() <= LINES);
    }
}
