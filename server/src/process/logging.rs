//! The server's log for its operator. Each event is one line, either JSON with etcd's keys
//! (`level`, `ts`, `caller`, `msg`, then the event's own fields) or plain text. `config` reads the
//! flags that choose between them.
//!
//! The subscriber reads the wall clock for each line. That time is used for nothing else.

mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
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
pub use queue::{close, dropped_lines};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub level: LevelFilter,
    pub format: Format,
    /// Each line goes to all outputs. Never empty.
    pub outputs: Vec<Output>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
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
    #[error("cannot open the log file {path}: {source}; set --log-outputs to a writable path or to stderr")]
    Open { path: PathBuf, source: io::Error },
    #[error("cannot open {path}: {source}; choose a file that this user can write")]
    OpenAudit { path: PathBuf, source: io::Error },
    #[error("logging is already initialized in this process")]
    AlreadyStarted,
}

/// Sends this process's events to the outputs. Must be called once, before the first event.
pub fn start(settings: &Settings) -> Result<(), Error> {
    let queues = settings.outputs.iter().map(|output| open(output).map(|sink| queue::start("server", sink)));
    let tee = Tee(queues.collect::<Result<_, _>>()?);

    let base_layer = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || tee.clone());
    let layer = match settings.format {
        Format::Json => base_layer.event_format(JsonLine).boxed(),
        Format::Console => base_layer.compact().boxed(),
    };

    // The filter is global and static, so a disabled call site costs one atomic load.
    tracing_subscriber::registry()
        .with(layer)
        .with(target_filter(settings.level))
        .try_init()
        .map_err(|_| Error::AlreadyStarted)
}

/// Writes the line that says why this process ends. It bypasses the subscriber, which may not exist
/// yet or may have failed, and always writes to standard error too.
pub struct FatalLogger {
    format: Format,
    outputs: Vec<Output>,
}

impl FatalLogger {
    /// Creates a logger that writes to the configured outputs and to standard error.
    pub fn new(settings: &Settings) -> FatalLogger {
        let mut outputs = settings.outputs.clone();
        if !outputs.contains(&Output::Stderr) {
            outputs.push(Output::Stderr);
        }
        FatalLogger { format: settings.format, outputs }
    }

    /// Creates a logger that writes only to standard error, for failures before logging is set up.
    pub fn stderr_only(json: bool) -> FatalLogger {
        let format = if json { Format::Json } else { Format::Console };
        FatalLogger { format, outputs: vec![Output::Stderr] }
    }

    /// Logs the reason why the process is exiting, after the lines that are still queued.
    pub fn log(&self, reason: &str) {
        close();
        match self.format {
            Format::Json => self.write(&json_line("fatal", reason, &[])),
            Format::Console => self.write(&format!("tenured: {reason}\n")),
        }
    }

    /// Reports panics in the log's format.
    pub fn report_panics(self) {
        std::panic::set_hook(Box::new(move |panic| {
            let reason = panic.payload_as_str().unwrap_or("non-string panic payload");
            let location = panic
                .location()
                .map(|location| format!("{}:{}", short_source_path(location.file()), location.line()));
            let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
            let backtrace = Backtrace::capture();

            let mut fields = vec![("caller", location.unwrap_or_default()), ("thread", thread)];
            if backtrace.status() == BacktraceStatus::Captured {
                fields.push(("stacktrace", backtrace.to_string()));
            }

            // Close the log only if the process aborts. A debug build may outlive the panic and needs it.
            if cfg!(panic = "abort") {
                close();
            }

            let message = format!("internal error: {reason}; please report this bug");
            match self.format {
                Format::Json => self.write(&json_line("panic", &message, &fields)),
                Format::Console => {
                    let fields: String =
                        fields.iter().map(|(key, value)| format!(" {key}={value}")).collect();
                    self.write(&format!("tenured: panicked: {message}{fields}\n"));
                }
            }
        }));
    }

    /// Writes `line` to every output. Uses a thread per output where possible, so that a blocked
    /// output cannot prevent the process from exiting.
    fn write(&self, line: &str) {
        for output in self.outputs.clone() {
            // If an output cannot be written, the others and the exit code still report the
            // failure.
            let line = line.to_owned();
            let write = move || drop(open(&output).map(|mut sink| sink.write_all(line.as_bytes())));
            if queue::run_before_exit(write.clone()).is_err() {
                write();
            }
        }
    }
}

/// Reads a small file with a secret.
pub fn read_secret(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// The audit log, one JSON object per line. Lines are appended whole, so a file can be rotated by
/// copying and truncating it, or by renaming it before [`reopen_files`].
#[derive(Clone, Debug)]
pub struct AuditLog {
    queue: Queue,
}

impl AuditLog {
    pub fn open(path: &Path) -> Result<AuditLog, Error> {
        let file =
            LogFile::open(path, PRIVATE).map_err(|source| Error::OpenAudit { path: path.into(), source })?;
        Ok(AuditLog { queue: queue::start("audit", file) })
    }

    /// Writes an entry, which must be an object with fields, and adds the current time.
    pub fn write(&self, entry: serde_json::Value) {
        let mut timestamp = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
        let entry = entry.to_string();
        // The timestamp must come first, so it is inserted after the entry's opening brace.
        let line = format!(r#"{{"ts":"{timestamp}",{}"#, &entry[1..]) + "\n";

        if !self.queue.push(line.as_bytes()) {
            AuditLog::report_failure(&"the write queue is full", &line);
        }
    }

    /// Reports a failed write in the server log, with the entry, so that the entry is not lost.
    fn report_failure(error: &dyn fmt::Display, line: &str) {
        tracing::error!(%error, entry = line.trim_end(), "could not write the audit log");
    }
}

/// Formats a newline-terminated JSON log line with etcd's keys, in etcd's order.
fn json_line(level: &str, message: &str, fields: &[(&str, String)]) -> String {
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let fields: String =
        fields.iter().map(|(key, value)| format!(",{}:{}", quoted(key), quoted(value))).collect();
    format!(r#"{{"level":"{level}","ts":"{timestamp}","msg":{}{fields}}}"#, quoted(message)) + "\n"
}

/// Modules that warn about each failed message to a peer that is down. `raft/network.rs` reports
/// that once. The DNS codec warns about each malformed query.
const NOISY_TARGETS: [&str; 5] = [
    "hickory_proto",
    "openraft::core::heartbeat",
    "openraft::core::raft_core",
    "openraft::engine::handler::replication_handler",
    "openraft::replication",
];

/// Returns a filter that applies `level` to Tenure's crates. Libraries log at most warnings, even
/// at debug level: their other events occur per message and may contain keys, values or tokens.
fn target_filter(level: LevelFilter) -> Targets {
    Targets::new()
        .with_default(level.min(LevelFilter::WARN))
        // These modules log an error for each call that arrives while a member stops. `serve.rs`
        // reports all other reasons for stopping.
        .with_target("openraft::raft::raft_inner", LevelFilter::OFF)
        .with_target("openraft::raft", LevelFilter::OFF)
        // Targets are prefixes, so restore the default for the other modules that this one matches.
        .with_targets(
            ["openraft::raft::", "openraft::raft_"].map(|target| (target, level.min(LevelFilter::WARN))),
        )
        .with_targets(NOISY_TARGETS.map(|target| (target, level.min(LevelFilter::ERROR))))
        .with_target("tenure", level)
}

fn open(output: &Output) -> Result<Box<dyn Write + Send>, Error> {
    Ok(match output {
        Output::Stderr => Box::new(io::stderr()),
        Output::Stdout => Box::new(io::stdout()),
        Output::File(path) => Box::new(
            LogFile::open(path, PUBLIC).map_err(|source| Error::Open { path: path.clone(), source })?,
        ),
    })
}

/// Number of calls of [`reopen_files`].
static REOPENINGS: AtomicU64 = AtomicU64::new(0);

/// Makes the server log and the audit log reopen their files, which may have been renamed.
pub fn reopen_files() {
    REOPENINGS.fetch_add(1, Ordering::Relaxed);
    queue::wake_all();
}

/// Modes of a new file, before the umask.
const PUBLIC: u32 = 0o666;
const PRIVATE: u32 = 0o600;

/// A file to append to. It is reopened before the first write after [`reopen_files`].
struct LogFile {
    path: PathBuf,
    file: File,
    mode: u32,
    reopenings: u64,
}

impl LogFile {
    fn open(path: &Path, mode: u32) -> io::Result<LogFile> {
        let reopenings = REOPENINGS.load(Ordering::Relaxed);
        let file = OpenOptions::new().create(true).append(true).mode(mode).open(path)?;

        // Take access only from other users, because an operator may have given it to the file's group.
        let existing = file.metadata()?;
        if mode == PRIVATE && existing.is_file() && existing.mode() & 0o007 != 0 {
            file.set_permissions(Permissions::from_mode(existing.mode() & !0o007)).map_err(|error| {
                io::Error::other(format!(
                    "other users can read it ({error}); run `chmod o= {}`",
                    path.display()
                ))
            })?;
        }
        Ok(LogFile { path: path.into(), file, mode, reopenings })
    }

    /// Reopens the file if that was requested. Keeps the old one on failure, so that no line is lost.
    fn reopen_if_requested(&mut self) {
        let requested = REOPENINGS.load(Ordering::Relaxed);
        if self.reopenings == requested {
            return;
        }
        self.reopenings = requested;

        match LogFile::open(&self.path, self.mode) {
            Ok(reopened) => self.file = reopened.file,
            Err(error) => tracing::error!(%error, file = %self.path.display(),
                "cannot reopen a log file, so logging continues to the old file; fix the cause and send \
                 SIGHUP again"),
        }
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    /// Writes a whole line, which is never split between two files.
    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        self.reopen_if_requested();
        self.file.write_all(line).inspect_err(|error| {
            // Report a failure of the audit log, the only private one. The server log cannot report its own.
            if self.mode == PRIVATE {
                AuditLog::report_failure(error, &String::from_utf8_lossy(line));
            }
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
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
        let mut timestamp = String::new();
        SystemTime.format_time(&mut Writer::new(&mut timestamp))?;
        let mut fields = JsonFields::default();
        event.record(&mut fields);

        write!(writer, r#"{{"level":"{}","ts":"{timestamp}""#, level_name(*metadata.level()))?;
        if let (Some(file), Some(line)) = (metadata.file(), metadata.line()) {
            write!(writer, r#","caller":{}"#, quoted(&format!("{}:{line}", short_source_path(file))))?;
        }
        writeln!(writer, r#","msg":{}{}}}"#, quoted(&fields.message), fields.rest)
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

    /// Records a value as a string. Floats also take this path, because JSON numbers cannot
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
fn short_source_path(file: &str) -> &str {
    file.rmatch_indices('/').nth(1).map_or(file, |(slash, _)| &file[slash + 1..])
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    pub(super) fn capture_lines(level: LevelFilter, emit: impl FnOnce()) -> Vec<serde_json::Value> {
        let buffer = SharedBuffer::default();
        let layer = tracing_subscriber::fmt::layer()
            .log_internal_errors(false)
            .with_writer(Mutex::new(buffer.clone()))
            .event_format(JsonLine);

        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(layer).with(target_filter(level)),
            emit,
        );
        let bytes = buffer.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn event_is_one_json_line_with_etcd_keys() {
        let logged = capture_lines(LevelFilter::INFO, || {
            tracing::warn!(lease = 7_i64, ok = true, error = "a \"quoted\"\nword", member = %"8e9e", "line {}", 1);
        });

        assert_eq!(logged.len(), 1);
        let line = &logged[0];
        assert_eq!(line["level"], "warn");
        assert_eq!(line["msg"], "line 1");
        assert_eq!(line["lease"], 7);
        assert_eq!(line["ok"], true);
        assert_eq!(line["error"], "a \"quoted\"\nword");
        assert_eq!(line["member"], "8e9e");
        assert!(line["caller"].as_str().unwrap().starts_with("process/logging.rs:"), "{line}");
        assert!(line["ts"].as_str().unwrap().ends_with('Z'), "{line}");
    }

    #[test]
    fn debug_level_applies_only_to_tenure_crates() {
        let emit = || {
            tracing::debug!(target: "tenured::node", "server debug");
            tracing::info!(target: "tenured::node", "server info");
            tracing::debug!(target: "h2::codec", "frame");
            tracing::debug!(target: "hyper::proto", "connection");
            tracing::info!(target: "openraft", "library info");
            tracing::warn!(target: "openraft::replication", "peer is down");
            tracing::error!(target: "openraft::raft", "call during shutdown");
            tracing::warn!(target: "openraft", "library warning");
        };
        let messages =
            |level| capture_lines(level, emit).iter().map(|line| line["msg"].clone()).collect::<Vec<_>>();

        assert_eq!(messages(LevelFilter::DEBUG), ["server debug", "server info", "library warning"]);
        assert_eq!(messages(LevelFilter::INFO), ["server info", "library warning"]);
        assert!(messages(LevelFilter::ERROR).is_empty());
    }

    #[test]
    fn filter_provides_a_max_level_hint() {
        for level in [LevelFilter::ERROR, LevelFilter::INFO, LevelFilter::DEBUG] {
            let layer = tracing_subscriber::fmt::layer().boxed();
            let subscriber = tracing_subscriber::registry().with(layer).with(target_filter(level));

            assert_eq!(Subscriber::max_level_hint(&subscriber), Some(level));
        }
    }

    #[test]
    fn panic_is_logged_as_one_line() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let outputs = vec![Output::File(log.clone())];
        let settings = Settings { level: LevelFilter::INFO, format: Format::Json, outputs };

        let previous_hook = std::panic::take_hook();
        FatalLogger::new(&settings).report_panics();
        let worker = std::thread::Builder::new().name("worker".to_owned()).spawn(|| panic!("a \"defect\""));
        assert!(worker.unwrap().join().is_err());
        std::panic::set_hook(previous_hook);

        let lines = std::fs::read_to_string(log).unwrap();
        let lines: Vec<serde_json::Value> =
            lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let line = lines.iter().find(|line| line["thread"] == "worker").unwrap();
        assert_eq!(line["level"], "panic");
        assert!(line["msg"].as_str().unwrap().contains("a \"defect\""), "{line}");
        assert!(line["caller"].as_str().unwrap().starts_with("process/logging.rs:"), "{line}");
    }

    #[test]
    fn open_error_names_the_log_file() {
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
