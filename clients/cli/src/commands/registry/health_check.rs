//! Health check flags, and the checks that `tenure register` runs itself. For those, the registry
//! needs no connection to the instance, and a check may be a script.
//!
//! With HTTPS, a `Host` header sets the name that the certificate must have. A self-signed
//! certificate that is passed as `--check-cacert` is accepted even after its expiry.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use parking_lot::Mutex;
use rustix::process::Pid;
use tenure_client::{CheckResult, CheckTimes, Instance, whole_seconds};
use tenure_health::Verdict;
use tenure_proto::tenure::v1::{Endpoint, Health, HealthCheck};
use tenure_recipes::registry::validate_check;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::published::{CHECK_MARGIN, Published};
use super::text_file;
use crate::child::descendants::ProcessGroupGuard;
use crate::duration;
use crate::output::warn;

/// Number of bytes kept from the end of a script's output.
const OUTPUT_MAX: usize = 64 << 10;
/// Runs the first argument as a script, and then prints its exit code between two [`EXIT_MARKER`]s.
/// The process is reaped together with its orphans, by `Children` in `child/descendants.rs`.
const SCRIPT: &str = r#"/bin/sh -c "$0" 2>&1; printf '<tenure-exit>%s<tenure-exit>' "$?""#;
const EXIT_MARKER: &str = "<tenure-exit>";
/// Number of reasons that are logged for one health before [`LOG_INTERVAL`] applies. A response may
/// differ each time, for example by a timestamp.
const LOG_BURST: u32 = 5;
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// Health check flags of `tenure register` and `tenure elect`.
#[derive(Args)]
pub struct Checks {
    /// Health check to pass before receiving traffic: a URL, http:/PATH, https:/PATH, tcp, grpc,
    /// grpc:SERVICE, exec:SCRIPT or nagios:SCRIPT
    #[arg(long, value_name = "CHECK", value_parser = parse_check)]
    check: Option<Check>,
    /// Interval between health checks; a starting instance is checked sooner [default: 5s, with
    /// --remote 10s]
    #[arg(long, visible_alias = "check-every", value_name = "DURATION", value_parser = duration::parse, requires = "check")]
    every: Option<Duration>,
    /// Timeout of a health check [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "check")]
    check_timeout: Option<Duration>,
    /// Number of consecutive failed checks after which the instance is critical; a policy with
    /// `--down` adds further heartbeats [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "check")]
    check_failures: Option<u32>,
    #[command(flatten)]
    request: RequestFlags,
}

/// Flags for the request of an HTTP check.
#[derive(Args)]
pub struct RequestFlags {
    /// Header for an HTTP check; repeatable. @FILE reads one header per line, which keeps secrets
    /// out of the process list
    #[arg(long, value_name = "NAME: VALUE", requires = "check")]
    check_header: Vec<String>,
    /// CA certificates for an HTTPS check [default: those of the system]
    #[arg(long, value_name = "FILE", requires = "check")]
    check_cacert: Option<PathBuf>,
    /// Accept any certificate in an HTTPS check
    #[arg(long, requires = "check", conflicts_with = "check_cacert")]
    check_insecure: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Check {
    Probe(Box<HealthCheck>),
    /// Exit code 0 passes.
    Exec {
        script: String,
        /// The health for exit code 1, which is a warning for Nagios and Consul.
        after_one: Health,
    },
}

fn parse_check(text: &str) -> Result<Check, String> {
    let (kind, script, after_one) = match text.split_once(':') {
        Some((kind @ "exec", script)) => (kind, script, Health::Critical),
        Some((kind @ "nagios", script)) => (kind, script, Health::Warning),
        _ => {
            let check = tenure_health::parse(text).map(|check| Check::Probe(check.into()));
            return check.map_err(|reason| format!("{reason}; for a script, use exec:SCRIPT"));
        }
    };

    if script.trim().is_empty() {
        return Err(format!("expected a script after {kind}:"));
    }
    Ok(Check::Exec { script: script.to_owned(), after_one })
}

impl RequestFlags {
    /// Adds the headers and TLS settings to a check, and validates the result.
    pub fn apply(&self, mut check: HealthCheck) -> Result<HealthCheck, String> {
        self.add_headers(&mut check)?;

        if self.check_insecure || self.check_cacert.is_some() {
            let tls = check.tls.as_mut().ok_or("--check-cacert and --check-insecure need an HTTPS check")?;
            tls.skip_verify = self.check_insecure;
            tls.ca_pem = self.check_cacert.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
        }

        validate_check(&check).map_err(|refusal| refusal.to_string())?;
        Ok(check)
    }

    /// Adds each `--check-header` to `check`. `@FILE` stands for a file with one header per line.
    fn add_headers(&self, check: &mut HealthCheck) -> Result<(), String> {
        for header in &self.check_header {
            let lines = match header.strip_prefix('@') {
                Some(path) => {
                    text_file::read(Path::new(path))?.lines().map(str::to_owned).collect::<Vec<_>>()
                }
                None => vec![header.clone()],
            };

            for line in lines.iter().filter(|line| !line.trim().is_empty()) {
                // The error does not quote the header, which may be a secret.
                let (name, value) =
                    line.split_once(':').ok_or("invalid --check-header: expected NAME: VALUE")?;
                let joined = check.headers.entry(name.trim().to_owned()).or_default();
                // HTTP combines the values of a repeated header with commas.
                if !joined.is_empty() {
                    joined.push_str(", ");
                }
                *joined += value.trim();
            }
        }
        Ok(())
    }
}

/// Reads the certificates of a PEM file. Leaves out everything else, such as a private key.
fn read_certificates(path: &Path) -> Result<String, String> {
    let pem = text_file::read(path)?;
    let certificates = tenure_tls::parse_pem_chain(pem.as_bytes());
    let certificates = certificates.map_err(|error| format!("{}: {error}", path.display()))?;

    let encode = |der: &[u8]| base64::Engine::encode(&base64::engine::general_purpose::STANDARD, der);
    let block = |der| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", encode(der));
    Ok(certificates.iter().map(|certificate| block(certificate.as_ref())).collect())
}

/// Sets the interval and the timeout of a check that the members run.
pub fn set_times(check: &mut HealthCheck, every: Option<Duration>, timeout: Option<Duration>) {
    if let Some(interval) = every {
        check.every_s = u32::try_from(whole_seconds(interval)).unwrap_or(u32::MAX);
    }
    if let Some(timeout) = timeout {
        // Round up, because 0 would select the default.
        check.timeout_ms = u32::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
    }
}

impl Checks {
    /// Returns the check for this process to run, if there is one. `host` and `port` apply unless
    /// the check is a URL.
    pub fn local(&self, host: &str, port: u16) -> Result<Option<LocalCheck>, String> {
        let (check, host) = match self.check.clone() {
            None => return Ok(None),
            Some(Check::Probe(probe)) => {
                let host = if probe.server_name.is_empty() { host } else { &probe.server_name }.to_owned();
                (Check::Probe(self.request.apply(*probe)?.into()), host)
            }
            Some(exec @ Check::Exec { .. }) => {
                let RequestFlags { check_header, check_cacert, check_insecure } = &self.request;
                if !check_header.is_empty() || check_cacert.is_some() || *check_insecure {
                    return Err("only an HTTP health check can have headers or use TLS".to_owned());
                }
                (exec, host.to_owned())
            }
        };

        let defaults = CheckTimes::default();
        let times = CheckTimes {
            every: self.every.unwrap_or(defaults.every),
            timeout: self.check_timeout.unwrap_or(defaults.timeout),
            failures: self.check_failures.unwrap_or(defaults.failures),
        };
        Ok(Some(LocalCheck { check, host, port, times }))
    }

    /// Returns whether the check connects to a port that it does not name.
    pub fn needs_port(&self) -> bool {
        matches!(&self.check, Some(Check::Probe(probe)) if probe.port == 0 && probe.server_name.is_empty())
    }

    /// Returns the check for the members to run, if there is one. The parts of a URL that equal
    /// `host` and `port` are left out, so that the check fits the service's other instances too.
    pub fn remote(&self, host: &str, port: u16) -> Result<Option<HealthCheck>, String> {
        let mut check = match self.check.clone() {
            None => return Ok(None),
            Some(Check::Probe(probe)) => *probe,
            Some(Check::Exec { .. }) => {
                return Err("members cannot run scripts; use another check, or omit --remote".to_owned());
            }
        };

        if check.server_name.eq_ignore_ascii_case(host) {
            check.server_name.clear();
        }
        if check.port == u32::from(port) {
            check.port = 0;
        }
        set_times(&mut check, self.every, self.check_timeout);
        self.request.apply(check).map(Some)
    }
}

/// A health check that this process runs.
#[derive(Clone, PartialEq)]
pub struct LocalCheck {
    check: Check,
    host: String,
    port: u16,
    pub times: CheckTimes,
}

impl LocalCheck {
    /// Attaches the check to an instance. Changes of its result are logged under `name`.
    pub fn attach(self, instance: Instance, name: String, endpoints: Vec<Endpoint>) -> Instance {
        // `run` applies the timeout itself, so that a timeout is logged like any other failure.
        let times = CheckTimes { timeout: self.times.timeout.saturating_add(CHECK_MARGIN), ..self.times };
        let check = self.logged(name, endpoints);
        instance.check(times, move || check.clone().run())
    }

    pub fn logged(self, name: String, endpoints: Vec<Endpoint>) -> Arc<LoggedCheck> {
        let logged = Mutex::new(LoggedVerdict { verdict: Verdict::PASSING, at: Instant::now(), count: 0 });
        let published = Published::new(endpoints, &self.host, matches!(self.check, Check::Probe(_)));
        Arc::new(LoggedCheck { check: self, name, published, logged, is_passing: AtomicBool::new(false) })
    }

    async fn run(&self) -> Verdict {
        let timeout = self.times.timeout;
        match &self.check {
            Check::Probe(probe) => {
                // Unlike a check that members run, a local check may connect to any address.
                tenure_health::probe(probe, &self.host, self.port, timeout, |_| true).await
            }
            Check::Exec { script, after_one } => {
                match tokio::time::timeout(timeout, run_script(script, *after_one)).await {
                    Ok(result) => result.unwrap_or_else(Verdict::critical),
                    Err(_) => Verdict::timed_out(timeout),
                }
            }
        }
    }
}

/// A local check that remembers its verdict, so that only changes are logged.
pub struct LoggedCheck {
    check: LocalCheck,
    /// The instance's name in log lines.
    name: String,
    published: Published,
    logged: Mutex<LoggedVerdict>,
    is_passing: AtomicBool,
}

/// The verdict that was logged last.
struct LoggedVerdict {
    verdict: Verdict,
    at: Instant,
    /// Number of consecutive log lines with this health.
    count: u32,
}

impl LoggedVerdict {
    /// Returns whether `verdict` is to be logged, and if so, remembers it.
    fn admit(&mut self, verdict: &Verdict, now: Instant) -> bool {
        let count = if verdict.health == self.verdict.health { self.count } else { 0 };
        let is_due = *verdict != self.verdict && (count < LOG_BURST || now >= self.at + LOG_INTERVAL);
        if is_due {
            *self = LoggedVerdict { verdict: verdict.clone(), at: now, count: count.saturating_add(1) };
        }
        is_due
    }
}

impl LoggedCheck {
    /// Runs the check once, and logs the verdict if it differs from the previous one.
    pub async fn run(self: Arc<Self>) -> CheckResult {
        let verdict = self.verdict().await;

        let passes = verdict.health == Health::Passing;
        let passed_before = self.is_passing.swap(passes, Ordering::Relaxed);
        if passes && !passed_before {
            tokio::spawn(self.clone().warn_of_closed_endpoints());
        }

        if self.logged.lock().admit(&verdict, Instant::now()) {
            let name = &self.name;
            let message = match verdict.health {
                Health::Passing => format!("the health check of {name} passes"),
                Health::Warning => {
                    format!("the health check of {name} reports a warning: {}", verdict.reason)
                }
                _ => format!("the health check of {name} fails: {}", verdict.reason),
            };
            let separator = if verdict.detail.is_empty() { "" } else { ": " };
            warn(&format!("{message}{separator}{}", verdict.detail));
        }
        CheckResult { health: verdict.health, note: verdict.reason }
    }

    /// Runs the check, which fails while the instance's first address is certainly closed.
    pub async fn verdict(&self) -> Verdict {
        let verdict = self.check.run().await;
        let keeps_passing = verdict.health == Health::Passing && self.is_passing.load(Ordering::Relaxed);
        // Servers log connections without a request, so an open address is not tried at every check.
        if verdict.health == Health::Critical || (keeps_passing && self.published.was_open()) {
            return verdict;
        }
        self.published.find_refusal().await.map_or(verdict, Verdict::critical)
    }

    /// Warns of each published endpoint that refuses connections. It does not change the health,
    /// because a machine cannot always reach the address that its clients use.
    async fn warn_of_closed_endpoints(self: Arc<Self>) {
        for text in self.published.list_closed(self.check.times.timeout).await {
            warn(&format!("{}: {text}", self.name));
        }
    }
}

/// Runs a health check script and interprets its exit code. Processes that it leaves in the
/// background are killed.
async fn run_script(script: &str, after_one: Health) -> io::Result<Verdict> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SCRIPT, script]).stdin(Stdio::null()).stdout(writer).process_group(0);
    let pid = Pid::from_child(&command.spawn()?);
    let _group = ProcessGroupGuard(pid);
    // `command` owns the write end of the pipe, which must be closed for the reader to see EOF.
    drop(command);

    let mut output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let mut text = Vec::new();
    let mut chunk = [0; 4 << 10];
    loop {
        match output.read(&mut chunk).await? {
            0 => return Ok(Verdict::critical("the script was killed")),
            count => text.extend_from_slice(&chunk[..count]),
        }
        if let Some(verdict) = script_verdict(&String::from_utf8_lossy(&text), after_one) {
            return Ok(verdict);
        }

        // Keep only the tail, which contains the exit code.
        text.drain(..text.len().saturating_sub(OUTPUT_MAX));
    }
}

/// Interprets the output of [`SCRIPT`], or returns `None` if the exit code has not arrived yet.
fn script_verdict(output: &str, after_one: Health) -> Option<Verdict> {
    let (printed, rest) = output.split_once(EXIT_MARKER)?;
    let (code, _) = rest.split_once(EXIT_MARKER)?;
    let last_line = printed.trim_end().lines().last().unwrap_or_default();
    let reason = if last_line.is_empty() { format!("exit code {code}") } else { last_line.to_owned() };

    Some(match code {
        "0" => Verdict::PASSING,
        "1" => Verdict { health: after_one, ..Verdict::critical(reason) },
        _ => Verdict::critical(reason),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn documented_check_syntax_parses() {
        assert_matches!(parse_check("tcp"), Ok(Check::Probe(_)));
        assert_eq!(
            parse_check("exec:a: b"),
            Ok(Check::Exec { script: "a: b".into(), after_one: Health::Critical })
        );
        for invalid in ["", "http", "http:healthz", "tcp:80", "exec:", "exec: ", "ping"] {
            assert!(parse_check(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn changing_reason_does_not_flood_the_log() {
        let now = Instant::now();
        let mut logged = LoggedVerdict { verdict: Verdict::PASSING, at: now, count: 0 };

        assert_eq!((0..100).filter(|number| logged.admit(&Verdict::critical(number), now)).count(), 5);
        assert!(logged.admit(&Verdict::critical("later"), now + LOG_INTERVAL));
        assert!(logged.admit(&Verdict::PASSING, now + LOG_INTERVAL));
    }

    #[tokio::test]
    async fn script_exit_code_and_output_set_the_health() {
        let verdict = async |script: &str| run_script(script, Health::Warning).await.unwrap();
        assert_eq!(verdict("exit 0").await, Verdict::PASSING);
        for (text, health) in [
            ("exec:exit 1", Health::Critical),
            ("nagios:exit 1", Health::Warning),
            ("nagios:exit 3", Health::Critical),
        ] {
            let check = LocalCheck {
                check: parse_check(text).unwrap(),
                host: String::new(),
                port: 0,
                times: CheckTimes::default(),
            };
            assert_eq!(check.run().await.health, health, "{text}");
        }
        let warning = Verdict { health: Health::Warning, ..Verdict::critical("disk 91 %") };
        assert_eq!(verdict("echo checking; echo 'disk 91 %' >&2; exit 1").await, warning);
        assert_eq!(verdict("sleep 600 & exit 0").await, Verdict::PASSING);
        assert_eq!(verdict("exit 7").await, Verdict::critical("exit code 7"));
        assert_eq!(verdict("kill -9 $$").await.health, Health::Critical);
        assert_eq!(verdict("yes | head -c 1000000; exit 3").await, Verdict::critical("y"));
    }
}
