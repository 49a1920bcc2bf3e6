//! The subcommand `render`, which writes files from templates and keeps them up to date.
//!
//! Each pass renders all templates from fresh values, replaces the files that differ, and runs the
//! reload command if one is due. A pass that fails in any step is repeated until it succeeds, so
//! files and reload catch up without a further change.

mod hooks;
mod line_ends;
mod raw_text;
mod source;
mod target;
mod template;
mod triggers;
mod undefined;
mod values;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tenure_client::Client;

use self::hooks::Hooks;
use self::source::Settling;
use self::target::Target;
use self::triggers::Triggers;
use self::values::Values;
use crate::child::descendants::Children;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::{self, escape, print_line, warn};

const EXAMPLES: &str = "\
Templates use Jinja syntax and can call these functions:
  key(\"config/colour\")   the value of a key; add `| default(\"blue\")` if it may be missing
  keys(\"config/\")        the keys below a prefix, as a map without the prefix
  service(\"web\")         the instances that receive traffic, each with health, stale,
                         id, address, host, port,
                         endpoints, zone, version, weight, labels and tags
  service(\"canary.web\")  those with a tag, as in DNS; also service(\"web\", tag=\"canary\")
  services()             the names of all services; services(\"team/\") selects a prefix
  leader(\"db/main\")      the value that the leader of an election publishes
  leader_epoch(NAME)     the epoch of that leader's term
  env(\"HOME\")            an environment variable

The filters `fromjson` and `tojson` parse and write JSON.

A file is replaced only if its content changes, and keeps its owner and mode; CMD is then run. If a
template cannot be rendered or fails --check, its file is left unchanged. Every failed step is
retried, including CMD. If the endpoints lead to a cluster that was not recovered from the former
one, and so may be empty, the files are left as they are, and tenure exits with 1.

Examples:
  tenure render nginx.conf.tpl=/etc/nginx/nginx.conf --check 'nginx -t -c' \\
      -- nginx -s reload
  tenure render --once app.tpl=app.ini
  tenure render --dry-run app.tpl=app.ini";

/// Bounds of the pause after a failed pass, which doubles with each further failure.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Render {
    /// Template and output file
    #[arg(value_name = "TEMPLATE=FILE", required = true, value_parser = parse_template_argument)]
    templates: Vec<(PathBuf, PathBuf)>,
    /// Render the files once and exit
    #[arg(long)]
    once: bool,
    /// Print the rendered text and exit, without writing files or running CMD
    #[arg(long)]
    dry_run: bool,
    /// Shell command that validates each new file before it replaces the old one. The path of the
    /// new file is appended, unless the command uses "$1"
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Kill the check or CMD after this time, and count it as failed [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// Time to wait for further changes before rendering
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "100ms",
        value_parser = duration::parse,
        conflicts_with_all = ["once", "dry_run"]
    )]
    debounce: Duration,
    /// Command to run after files have changed
    #[arg(last = true)]
    cmd: Vec<OsString>,
    #[command(flatten)]
    endpoints: Endpoints,
}

fn parse_template_argument(text: &str) -> Result<(PathBuf, PathBuf), String> {
    match text.split_once('=') {
        Some((template, file)) if !template.is_empty() && !file.is_empty() => {
            Ok((template.into(), file.into()))
        }
        _ => Err("expected TEMPLATE=FILE, such as app.tpl=/etc/app.ini".to_owned()),
    }
}

impl Render {
    /// Renders the files once, or keeps them up to date until the process is stopped.
    pub async fn run(self) -> Result<(), Failure> {
        target::check_distinct(&self.templates)?;
        let client = self.endpoints.client()?;
        let hooks = Hooks { check: self.check, reload: self.cmd, timeout: self.timeout };
        let files: Vec<_> =
            self.templates.into_iter().map(|(template, file)| (template, Target::new(file))).collect();

        // An earlier run may have ended between writing a file and reloading.
        let is_reload_due = files.iter().any(|(_, target)| target.has_reload_marker());
        let mut renderer = Renderer {
            client,
            files,
            hooks,
            settling: Settling::AT_START,
            is_reload_due,
            warnings: BTreeSet::new(),
        };

        if self.dry_run {
            renderer.print().await
        } else if self.once {
            renderer.run_once().await
        } else {
            renderer.follow(self.debounce).await
        }
    }
}

struct Renderer {
    client: Client,
    /// Each template with its output file.
    files: Vec<(PathBuf, Target)>,
    hooks: Hooks,
    settling: Settling,
    /// A file has changed since the last successful reload.
    is_reload_due: bool,
    /// The warnings of the previous pass, which are not printed again.
    warnings: BTreeSet<String>,
}

impl Renderer {
    /// Prints the rendered text of all templates, with a heading for each if there are several.
    /// Also runs the check, if there is one, on a temporary copy of each text.
    async fn print(&mut self) -> Result<(), Failure> {
        let values = Values::new(self.client.clone());
        for (template, target) in &self.files {
            let content = template::render_file(template, self.settling, &values).await?;
            if self.files.len() > 1 {
                print_line(&format!("==> {} <==", escape(&target.to_string())))?;
            }
            output::write(&content)?;

            if self.hooks.check.is_some() {
                let staged = target.stage_elsewhere(&content)?;
                self.hooks.check(target, staged.path()).await?;
            }
        }
        self.report_warnings(&values);
        Ok(())
    }

    fn report_warnings(&mut self, values: &Values) {
        let previous = std::mem::replace(&mut self.warnings, values.warnings());
        self.warnings.difference(&previous).for_each(|warning| warn(warning));
    }

    /// Runs one pass. Returns its last failure, after printing the others.
    async fn run_once(&mut self) -> Result<(), Failure> {
        let mut failures = self.run_pass(&Values::new(self.client.clone())).await;
        let last = failures.pop();
        for failure in failures {
            warn(&failure.to_string());
        }
        last.map_or(Ok(()), Err)
    }

    /// Runs a pass after every change and after every failure. Reports each failure once, and the
    /// recovery from it. Returns only if the triggers cannot be set up, or the cluster has lost its data.
    async fn follow(&mut self, debounce: Duration) -> Result<(), Failure> {
        let templates = self.files.iter().map(|(template, _)| template.clone()).collect();
        let outputs = self.files.iter().map(|(_, target)| target.path().to_owned()).collect();
        let mut triggers = Triggers::new(self.client.clone(), templates, outputs)?;
        // Hooks may leave orphans, and in a container no other process may reap them.
        let mut orphans = Children::adopt()?;
        let mut reported: Vec<String> = Vec::new();
        let mut retry_delay = RETRY_DELAY_MIN;

        loop {
            let values = Values::new(self.client.clone());
            triggers.start_pass();
            let failures = self.run_pass(&values).await;
            self.check_cluster()?;
            self.settling = Settling::LATER;
            let failures: Vec<String> = failures.iter().map(Failure::to_string).collect();
            triggers.finish_pass(&values);
            report_changes(&reported, &failures);
            reported = failures;

            // Wait for the next trigger. After a failure, retry with a growing delay even without
            // one.
            let trigger = orphans.reap_during(triggers.next());
            if !reported.is_empty() {
                let _ = tokio::time::timeout(retry_delay, trigger).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
            } else if let Err(failure) = trigger.await {
                warn(&format!("the files are no longer kept up to date: {failure}; retrying"));
                reported.push(failure.to_string());
            }
            if reported.is_empty() {
                retry_delay = RETRY_DELAY_MIN;
            }
            tokio::time::sleep(debounce).await;
        }
    }

    fn check_cluster(&self) -> Result<(), Failure> {
        let explain = |error| Failure::failed(format!("{error}; the files were left as they are"));
        self.client.check_continuity().map_err(explain)
    }

    /// Updates all files and reloads if necessary. A failing template does not hold back the others.
    async fn run_pass(&mut self, values: &Arc<Values>) -> Vec<Failure> {
        let mut failures = Vec::new();
        let mut written = Vec::new();
        for (template, target) in &mut self.files {
            let content = template::render_file(template, self.settling, values).await;
            if self.client.check_continuity().is_err() {
                break;
            }
            let was_written = match content {
                Ok(content) => update(target, content, &self.hooks).await,
                Err(failure) => Err(failure),
            };

            match was_written {
                // A "wrote" message would mix with the content on standard output.
                Ok(true) if target.is_stdout() => self.is_reload_due = true,
                Ok(true) => written.push(target.to_string()),
                Ok(false) => {}
                Err(failure) => failures.push(failure),
            }
        }

        self.report_warnings(values);
        if !written.is_empty() {
            self.is_reload_due = true;
            let printed = print_line(&escape(&format!("wrote {}", written.join(", "))));
            failures.extend(printed.err());
        }
        if self.is_reload_due && self.hooks.has_reload() {
            let reloaded = self.reload().await;
            failures.extend(reloaded.err());
        }

        // During an outage, all templates fail for the same reason.
        failures.dedup_by_key(|failure| failure.to_string());
        failures
    }

    /// Runs the reload command. Only a success clears the pending reload and its markers, so a
    /// failed reload is repeated.
    async fn reload(&mut self) -> Result<(), Failure> {
        self.hooks.reload().await?;

        self.is_reload_due = false;
        for (_, target) in &self.files {
            target.remove_reload_marker();
        }
        Ok(())
    }
}

/// Warns about each of `failures` that is not yet `reported`, or announces that none remains.
fn report_changes(reported: &[String], failures: &[String]) {
    for failure in failures.iter().filter(|failure| !reported.contains(failure)) {
        warn(&format!("{failure}; retrying"));
    }
    if failures.is_empty() && !reported.is_empty() {
        warn("all files are up to date again");
    }
}

/// Validates and writes `content` unless the file has it already. Returns whether it was written.
/// If there is a reload command, first creates the marker that tells a later run that a reload is
/// due.
async fn update(target: &mut Target, content: Vec<u8>, hooks: &Hooks) -> Result<bool, Failure> {
    if target.has_content(&content) {
        return Ok(false);
    }

    let staged = target.stage(&content)?;
    hooks.check(target, staged.path()).await?;

    if hooks.has_reload() {
        target.create_reload_marker();
    }
    target.commit(staged, content)?;
    Ok(true)
}
