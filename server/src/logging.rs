//! The server's log for its operator. Each event is one line, either JSON with etcd's keys
//! (`level`, `ts`, `caller`, `msg`, then the event's own fields) or plain text. `config` reads the
//! flags that choose between them.
//!
//! The subscriber reads the calendar time for each line. That time is used for nothing else.

mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::field::{Field, Visit};
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use queue::{Queue, Tee};
pub use queue::{dropped_lines, flush};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub level: LevelFilter,
    pub format: Format,
    /// Each line goes to all outputs. Never empty.
    pub outputs: Vec<Output>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// One JSON object a line.
    Json,
    /// For reading with one's own eyes.
    Console,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    Stderr,
    Stdout,
    /// Path of a file to append to. It is created if missing.
    File(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot open the log file {path}: {source}; give --log-outputs a path this user may write, or stderr"
    )]
    Open { path: PathBuf, source: io::Error },
    #[error("log lines already have a destination; logging::start runs once a process")]
    AlreadyStarted,
    #[error("cannot start a thread for the log: {0}; raise the limit of tasks")]
    Thread(io::Error),
}

/// Sends this process's events to the outputs. Must be called once, before the first event.
pub fn start(settings: &Settings) -> Result<(), Error> {
    let mut queues = Vec::new();
    for output in &settings.outputs {
        let mut sink = open(output)?;
        // There is nowhere to report that the log cannot be written.
        queues.push(Queue::start(move |line| drop(sink.write_all(line))).map_err(Error::Thread)?);
    }

    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(Arc::new(Tee(queues)));
    let layer = match settings.format {
        Format::Json => lines.event_format(JsonLine).boxed(),
        Format::Console => lines.compact().boxed(),
    };
    tracing_subscriber::registry()
        .with(layer.with_filter(levels(settings.level)))
        .try_init()
        .map_err(|_| Error::AlreadyStarted)?;
    if settings.level > STATIC_MAX_LEVEL {
        tracing::warn!(asked = %settings.level, most = %STATIC_MAX_LEVEL, "this build holds no finer log lines");
    }
    Ok(())
}

/// Writes the line that says why this process ends. It bypasses the subscriber, which may not exist
/// yet or may have failed, and always writes to standard error too.
pub struct LastWords {
    format: Format,
    outputs: Vec<Output>,
}

impl LastWords {
    /// Uses the log's format and outputs.
    pub fn of(settings: &Settings) -> LastWords {
        let mut outputs = settings.outputs.clone();
        if !outputs.contains(&Output::Stderr) {
            outputs.push(Output::Stderr);
        }
        LastWords { format: settings.format, outputs }
    }

    /// Uses standard error, for failures before the log is set up.
    pub fn without_log(json: bool) -> LastWords {
        let format = if json { Format::Json } else { Format::Console };
        LastWords { format, outputs: vec![Output::Stderr] }
    }

    /// Writes why the process ends.
    pub fn say(&self, why: &str) {
        match self.format {
            Format::Json => self.write(&json_line("fatal", why, &[])),
            Format::Console => self.write(&format!("tenured: {why}\n")),
        }
    }

    /// Reports panics in the log's format, after the lines that are still queued.
    pub fn report_panics(self) {
        std::panic::set_hook(Box::new(move |panic| {
            let why = panic.payload_as_str().unwrap_or("a value that is no text");
            let place = panic.location().map(|at| format!("{}:{}", last_two_parts(at.file()), at.line()));
            let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
            let backtrace = Backtrace::capture();
            let mut fields = vec![("caller", place.unwrap_or_default()), ("thread", thread)];
            if backtrace.status() == BacktraceStatus::Captured {
                fields.push(("stacktrace", backtrace.to_string()));
            }
            let message = format!("a defect of this server: {why}; please report it");
            match self.format {
                Format::Json => self.write(&json_line("panic", &message, &fields)),
                Format::Console => {
                    let fields: String =
                        fields.iter().map(|(key, value)| format!(" {key}={value}")).collect();
                    self.say(&format!("panicked: {message}{fields}"));
                }
            }
        }));
    }

    /// Writes on other threads if it can, so that a blocked output does not keep the process alive.
    fn write(&self, line: &str) {
        flush();

        for output in self.outputs.clone() {
            // If an output cannot be written, the others and the exit code still report the
            // failure.
            let write = move |line: &[u8]| drop(open(&output).map(|mut sink| sink.write_all(line)));
            if !Queue::start(write.clone()).is_ok_and(|queue| queue.push(line.as_bytes())) {
                write(line.as_bytes());
            }
        }
        flush();
    }
}

/// Reads a small file with a secret.
pub fn read_secret(path: &Path) -> io::Result<String> {
    std::fs::read_to_string(path)
}

/// The audit log, one JSON object a line. Lines are appended in whole, so a file can be rotated by
/// copying and truncating it.
#[derive(Debug)]
pub struct AuditLog {
    queue: Arc<Queue>,
}

impl AuditLog {
    pub fn open(path: &Path) -> Result<AuditLog, Error> {
        let mut file = append_to(path)?;
        let queue = Queue::start(move |line| {
            if let Err(error) = file.write_all(line) {
                AuditLog::report(&error, &String::from_utf8_lossy(line));
            }
        });
        Ok(AuditLog { queue: queue.map_err(Error::Thread)? })
    }

    /// Writes an entry with the current time.
    pub fn write(&self, entry: serde_json::Map<String, serde_json::Value>) {
        let mut ts = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut ts));
        let entry = serde_json::Value::Object(entry).to_string();
        let line = format!("{{\"ts\":\"{ts}\",{}\n", &entry[1..]);
        if !self.queue.push(line.as_bytes()) {
            AuditLog::report(&"the file is blocked", &line);
        }
    }

    /// Keeps an entry that cannot be written in the ordinary log.
    fn report(error: &dyn fmt::Display, line: &str) {
        tracing::error!(%error, entry = line.trim_end(), "could not write the audit log");
    }
}

/// Returns a line with etcd's keys, including the line break.
fn json_line(level: &str, message: &str, fields: &[(&str, String)]) -> String {
    let mut ts = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut ts));
    let fields: String =
        fields.iter().map(|(key, value)| format!(",{}:{}", quoted(key), quoted(value))).collect();
    format!("{{\"level\":\"{level}\",\"ts\":\"{ts}\",\"msg\":{}{fields}}}\n", quoted(message))
}

const TIRELESS: [&str; 4] = [
    "openraft::core::heartbeat",
    "openraft::core::raft_core",
    "openraft::engine::handler::replication_handler",
    "openraft::replication",
];

/// Returns the level for each crate. Libraries use info for messages to their own developers, so
/// only their warnings are logged. If the level is debug or finer, their info messages are logged
/// too.
fn levels(ours: LevelFilter) -> Targets {
    let theirs = if ours >= LevelFilter::DEBUG { LevelFilter::INFO } else { ours.min(LevelFilter::WARN) };
    // These modules warn about each failed heartbeat and message to a peer that is down.
    // `raft/network.rs` reports that once.
    let tireless = if ours >= LevelFilter::DEBUG { LevelFilter::INFO } else { ours.min(LevelFilter::ERROR) };
    // This module logs an error for each call that arrives while a member stops. `serve.rs` reports
    // all other reasons for stopping.
    let stopping = if ours >= LevelFilter::DEBUG { LevelFilter::INFO } else { LevelFilter::OFF };
    Targets::new()
        .with_default(theirs)
        .with_target("openraft::raft::raft_inner", stopping)
        .with_targets(TIRELESS.map(|target| (target, tireless)))
        .with_target("tenure", ours)
}

fn open(output: &Output) -> Result<Box<dyn Write + Send>, Error> {
    Ok(match output {
        Output::Stderr => Box::new(io::stderr()),
        Output::Stdout => Box::new(io::stdout()),
        Output::File(path) => Box::new(append_to(path)?),
    })
}

fn append_to(path: &Path) -> Result<File, Error> {
    let opened = OpenOptions::new().create(true).append(true).open(path);
    opened.map_err(|source| Error::Open { path: path.to_path_buf(), source })
}

/// Formats an event as one JSON object with the keys in etcd's order. Fields of the surrounding
/// spans are left out, because each event has all the fields that it needs.
struct JsonLine;

impl<S, N> FormatEvent<S, N> for JsonLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let mut ts = String::new();
        SystemTime.format_time(&mut Writer::new(&mut ts))?;
        let mut fields = JsonFields::default();
        event.record(&mut fields);

        write!(writer, "{{\"level\":\"{}\",\"ts\":\"{ts}\"", level_name(*metadata.level()))?;
        if let (Some(file), Some(line)) = (metadata.file(), metadata.line()) {
            write!(writer, ",\"caller\":{}", quoted(&format!("{}:{line}", last_two_parts(file))))?;
        }
        writeln!(writer, ",\"msg\":{}{}}}", quoted(&fields.message), fields.rest)
    }
}

#[derive(Default)]
struct JsonFields {
    message: String,
    /// All other fields, as `,"key":value`.
    rest: String,
}

impl JsonFields {
    fn push(&mut self, field: &Field, json: &str) {
        self.rest.push_str(&format!(",{}:{json}", quoted(field.name())));
    }
}

impl Visit for JsonFields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, &value.to_string());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, &value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, if value { "true" } else { "false" });
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message = value.to_owned();
        } else {
            self.push(field, &quoted(value));
        }
    }

    /// Also receives floating-point numbers. They are written as text, because JSON cannot
    /// represent infinities.
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Returns etcd's name for a level. etcd has no level below debug.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Shortens `server/src/node/lease.rs` to `node/lease.rs`, which is enough to find the line.
fn last_two_parts(file: &str) -> &str {
    file.rmatch_indices('/').nth(1).map_or(file, |(slash, _)| &file[slash + 1..])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Page(Arc<Mutex<Vec<u8>>>);

    impl Write for Page {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn lines(level: LevelFilter, speak: impl FnOnce()) -> Vec<serde_json::Value> {
        let page = Page::default();
        let layer = tracing_subscriber::fmt::layer()
            .log_internal_errors(false)
            .with_writer(Mutex::new(page.clone()))
            .event_format(JsonLine)
            .with_filter(levels(level));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), speak);
        let bytes = page.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn an_event_is_one_json_line_with_etcds_keys() {
        let said = lines(LevelFilter::INFO, || {
            tracing::warn!(lease = 7_i64, ok = true, error = "a \"quoted\"\nword", member = %"8e9e", "line {}", 1);
        });
        assert_eq!(said.len(), 1);
        let line = &said[0];
        assert_eq!(line["level"], "warn");
        assert_eq!(line["msg"], "line 1");
        assert_eq!(line["lease"], 7);
        assert_eq!(line["ok"], true);
        assert_eq!(line["error"], "a \"quoted\"\nword");
        assert_eq!(line["member"], "8e9e");
        assert!(line["caller"].as_str().unwrap().starts_with("src/logging.rs:"), "{line}");
        assert!(line["ts"].as_str().unwrap().ends_with('Z'), "{line}");
    }

    #[test]
    fn libraries_are_heard_one_level_later() {
        let speak = || {
            tracing::info!(target: "tenured::node", "ours");
            tracing::info!(target: "openraft", "theirs");
            tracing::warn!(target: "openraft", "their warning");
        };
        let messages =
            |level| lines(level, speak).iter().map(|line| line["msg"].to_string()).collect::<Vec<_>>();
        assert_eq!(messages(LevelFilter::INFO), ["\"ours\"", "\"their warning\""]);
        assert_eq!(messages(LevelFilter::DEBUG).len(), 3);
        assert!(messages(LevelFilter::ERROR).is_empty());
    }

    #[test]
    fn a_panic_is_a_line_of_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let outputs = vec![Output::File(log.clone())];
        let settings = Settings { level: LevelFilter::INFO, format: Format::Json, outputs };
        let usual = std::panic::take_hook();
        LastWords::of(&settings).report_panics();
        let ended = std::thread::Builder::new().name("worker".to_owned()).spawn(|| panic!("a \"defect\""));
        assert!(ended.unwrap().join().is_err());
        std::panic::set_hook(usual);
        let lines = std::fs::read_to_string(log).unwrap();
        let lines: Vec<serde_json::Value> =
            lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let line = lines.iter().find(|line| line["thread"] == "worker").unwrap();
        assert_eq!(line["level"], "panic");
        assert!(line["msg"].as_str().unwrap().contains("a \"defect\""), "{line}");
        assert!(line["caller"].as_str().unwrap().starts_with("src/logging.rs:"), "{line}");
    }

    #[test]
    fn a_file_that_cannot_be_opened_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let settings = Settings {
            level: LevelFilter::INFO,
            format: Format::Json,
            outputs: vec![Output::File(directory.path().to_path_buf())],
        };
        let error = start(&settings).unwrap_err().to_string();
        assert!(error.contains(&directory.path().display().to_string()), "{error}");
    }
}
