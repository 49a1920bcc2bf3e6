//! Signals from a terminal or a service manager.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Signal as Number, getpid};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Signals that ask a program to end.
const TERMINATION: [Number; 4] = [Number::INT, Number::TERM, Number::HUP, Number::QUIT];
/// Signals whose meaning the receiving program defines.
const USER_DEFINED: [Number; 2] = [Number::USR1, Number::USR2];

/// Time after a termination signal in which further ones are part of the same request. GNU timeout
/// signals its child and then its process group, and a script may pass on what systemd has already
/// sent to all processes.
pub const BURST: Duration = Duration::from_millis(500);

/// Time that a cleanup gets after the first termination signal.
const CLEANUP_GRACE: Duration = Duration::from_secs(3);

/// Start of the latest burst. All listeners share it, so that the rest of a burst does not interrupt
/// the cleanup that its first signal has started.
static LATEST_BURST: Mutex<Option<Instant>> = Mutex::new(None);
/// The number of existing [`Signals`].
static LISTENER_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Signals that this process waits for. Once this value is created, they no longer end the program
/// by themselves, even after it is dropped.
pub struct Signals {
    handlers: Vec<(Number, Signal)>,
    /// The latest burst that this listener has returned, or that began before it was created.
    known_burst: Option<Instant>,
}

impl Signals {
    /// Listens to the signals that ask this process to end.
    pub fn listen() -> Result<Signals, Failure> {
        Signals::listen_to(&TERMINATION)
    }

    /// Listens to the signals that ask this process to end, and separately to SIGHUP as a request
    /// to reload. That request also arrives under `nohup`.
    pub fn with_reloads() -> Result<(Signals, Signal), Failure> {
        // This comes first, because it records whether SIGHUP was ignored.
        let mut stops = Signals::listen()?;
        stops.handlers.retain(|(number, _)| is_stop(*number));
        Ok((stops, install_handler(Number::HUP)?))
    }

    /// Listens to all signals that are passed on to a command.
    pub fn all() -> Result<Signals, Failure> {
        Signals::listen_to(&[&TERMINATION[..], &USER_DEFINED].concat())
    }

    /// Installs handlers for the given signals. Skips SIGHUP if the process was started with SIGHUP
    /// ignored, as under `nohup`.
    fn listen_to(numbers: &[Number]) -> Result<Signals, Failure> {
        let mut handlers = Vec::new();
        for &number in numbers {
            if number == Number::HUP && ignores_hangup() {
                continue;
            }
            handlers.push((number, install_handler(number)?));
        }

        // The count tells `wait_as_pid_one` whether other code handles the signals.
        LISTENER_COUNT.fetch_add(1, Ordering::Relaxed);
        Ok(Signals { handlers, known_burst: *LATEST_BURST.lock() })
    }

    /// Returns the next signal, but only the first of a [`BURST`]. Cancel-safe: no signal is lost if
    /// the future is dropped.
    pub async fn next(&mut self) -> Number {
        loop {
            let known_burst = self.known_burst;
            let signal = self.next_unmerged().await;
            if self.known_burst != known_burst || !TERMINATION.contains(&signal) {
                return signal;
            }
        }
    }

    /// Returns the next signal, also within a burst, for a caller to which signals differ in
    /// meaning. Cancel-safe.
    pub async fn next_unmerged(&mut self) -> Number {
        let signal = std::future::poll_fn(|context| {
            let mut received = |(number, signal): &mut (Number, Signal)| {
                signal.poll_recv(context).is_ready().then_some(*number)
            };
            self.handlers.iter_mut().find_map(&mut received).map_or(Poll::Pending, Poll::Ready)
        })
        .await;

        if TERMINATION.contains(&signal) {
            let mut latest = LATEST_BURST.lock();
            if latest.is_none_or(|start| start.elapsed() >= BURST) {
                *latest = Some(Instant::now());
            }
            self.known_burst = *latest;
        }
        signal
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        LISTENER_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

fn install_handler(number: Number) -> Result<Signal, Failure> {
    signal(SignalKind::from_raw(number.as_raw()))
        .map_err(|error| Failure::failed(format!("cannot install a handler for {}: {error}", name(number))))
}

/// Runs `work` until it completes or a termination signal arrives. The inner error is the signal;
/// the outer error means that the signal handlers could not be installed.
pub async fn unless_signalled<T>(work: impl Future<Output = T>) -> Result<Result<T, Number>, Failure> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        biased;
        result = work => Ok(Ok(result)),
        signal = signals.next() => Ok(Err(signal)),
    }
}

/// Works like [`unless_signalled`] for a cleanup, which the process's first signal interrupts only after
/// [`CLEANUP_GRACE`]. That signal asks for an orderly end, and the cleanup is part of it.
pub async fn clean_up<T>(work: impl Future<Output = T>) -> Result<Result<T, Number>, Failure> {
    let grace = if has_arrived() { Duration::ZERO } else { CLEANUP_GRACE };
    let mut work = std::pin::pin!(work);
    let signal = match unless_signalled(&mut work).await? {
        Ok(result) => return Ok(Ok(result)),
        Err(signal) => signal,
    };
    Ok(unless_signalled(tokio::time::timeout(grace, work))
        .await?
        .and_then(|result| result.map_err(|_| signal)))
}

/// Emulates the default action of termination signals, which the kernel skips for PID 1. Returns
/// the exit code once a signal arrives that no other code handles. Never returns for other PIDs.
pub async fn wait_as_pid_one() -> u8 {
    let is_pid_one = getpid().as_raw_nonzero().get() == 1;
    if !is_pid_one {
        return std::future::pending().await;
    }
    let Ok(mut signals) = Signals::listen() else { return std::future::pending().await };

    loop {
        let signal = signals.next().await;
        // Exit only if no other listener exists to handle the signal.
        if LISTENER_COUNT.load(Ordering::Relaxed) == 1 {
            // Shells report an exit by signal N as 128 + N.
            return u8::try_from(128 + signal.as_raw()).unwrap_or(1);
        }
    }
}

/// Returns whether any listener has returned a termination signal.
pub fn has_arrived() -> bool {
    LATEST_BURST.lock().is_some()
}

/// Returns whether a signal asks a command to stop. SIGHUP does not, because servers reload on it.
pub fn is_stop(signal: Number) -> bool {
    matches!(signal, Number::INT | Number::TERM | Number::QUIT)
}

/// Returns the name of a signal in [`TERMINATION`] or [`USER_DEFINED`].
pub fn name(signal: Number) -> &'static str {
    match signal {
        Number::INT => "SIGINT",
        Number::HUP => "SIGHUP",
        Number::QUIT => "SIGQUIT",
        Number::USR1 => "SIGUSR1",
        Number::USR2 => "SIGUSR2",
        _ => "SIGTERM",
    }
}

/// Returns the signal with this [`name`].
pub fn from_name(text: &str) -> Option<Number> {
    TERMINATION.iter().chain(&USER_DEFINED).copied().find(|number| name(*number) == text)
}

/// Returns whether SIGHUP was ignored when this process started.
fn ignores_hangup() -> bool {
    static IGNORED: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *IGNORED.get_or_init(|| {
        let Ok(status) = std::fs::read_to_string("/proc/self/status") else {
            // A child inherits an ignored signal, and then survives it.
            let probe = Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).output();
            return probe.is_ok_and(|probe| probe.status.success());
        };

        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
        // Signal N is bit N - 1 of the mask.
        mask & (1 << (Number::HUP.as_raw() - 1)) != 0
    })
}
