//! The subcommand `render`, which writes files from templates and keeps them up to date.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tenure_client::Client;
use tokio::process::Command;
use tokio::sync::Notify;

use crate::endpoints::Endpoints;
use crate::failure::Failure;
use crate::output::{escape, print_line};
use crate::running::warn;
use crate::template::{self, Dependency, Rendered, ResolvedValues};

const EXAMPLES: &str = "\
Templates use Jinja syntax and can call these functions:

  {{ key(\"config/colour\") }}                      the value of a key
  {{ key(\"config/colour\") | default(\"blue\") }}    with a fallback for a missing key
  {% for name, value in keys(\"config/\") | items %}  the keys below a prefix
  {% for i in service(\"web\") %} {{ i.host }}:{{ i.port }}   routable instances; also id, zone, version, weight, labels
  {{ leader(\"db/main\") }}                         the value that the leader of an election publishes

A file is replaced atomically, and only if its content changes; CMD is then run. If a template
cannot be rendered, for example because a key is missing, its file is left unchanged.

Examples:
  tenure render nginx.conf.tpl=/etc/nginx/nginx.conf -- nginx -s reload
  tenure render --once app.tpl=app.ini";

/// Time to gather changes before files are rendered again.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Mode of a file that did not exist.
const NEW_FILE_MODE: u32 = 0o644;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Render {
    /// Template and output file
    #[arg(value_name = "TEMPLATE=FILE", required = true, value_parser = parse_template_argument)]
    templates: Vec<(PathBuf, PathBuf)>,
    /// Render the files once and exit
    #[arg(long)]
    once: bool,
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
    /// Renders the files, and again whenever a dependency changes unless `--once` is set.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let changed = Arc::new(Notify::new());
        let mut watched = BTreeSet::new();
        let mut last_error = String::new();

        loop {
            match self.update(&client, &mut watched, &changed).await {
                Ok(()) if self.once => return Ok(()),
                Err(failure) if self.once => return Err(failure),
                Ok(()) => last_error.clear(),
                Err(failure) => {
                    // Report a persistent error only once.
                    if failure.to_string() != last_error {
                        last_error = failure.to_string();
                        warn(&last_error);
                    }
                    // Retry after an interval even if no dependency changes, as the error may be
                    // transient.
                    let _ = tokio::time::timeout(RETRY_INTERVAL, changed.notified()).await;
                    continue;
                }
            }

            changed.notified().await;
            tokio::time::sleep(DEBOUNCE).await;
        }
    }

    /// Renders all templates, and runs the command if any output file has changed. Each new
    /// dependency is added to `watched` and gets a watch that notifies `changed`.
    async fn update(
        &self,
        client: &Client,
        watched: &mut BTreeSet<Dependency>,
        changed: &Arc<Notify>,
    ) -> Result<(), Failure> {
        let mut values = ResolvedValues::default();
        let mut written = Vec::new();
        for (template, file) in &self.templates {
            let source = fs::read_to_string(template).map_err(|error| io_failure(template, &error))?;
            // Rendering reveals the dependencies, so repeat it until all of them have been read.
            let text = loop {
                match template::render(&source, &values) {
                    Rendered::Text(text) => break text,
                    Rendered::Missing(missing) => {
                        for dependency in missing {
                            // The watch begins before the value is read, so no change is missed.
                            if !self.once && !watched.contains(&dependency) {
                                spawn_watch(client, &dependency, changed.clone()).await?;
                                watched.insert(dependency.clone());
                            }
                            let value = dependency.read(client).await?;
                            values.insert(dependency, value);
                        }
                    }
                    Rendered::Failed(reason) => {
                        return Err(Failure::failed(format!("{}: {reason}", template.display())));
                    }
                }
            };

            if fs::read(file).is_ok_and(|existing| existing == text.as_bytes()) {
                continue;
            }
            replace_file(file, &text).map_err(|error| io_failure(file, &error))?;
            written.push(file.display().to_string());
        }

        if written.is_empty() {
            return Ok(());
        }
        print_line(&escape(&format!("wrote {}", written.join(", "))))?;
        self.run_command().await
    }

    async fn run_command(&self) -> Result<(), Failure> {
        let [program, arguments @ ..] = &self.cmd[..] else { return Ok(()) };
        let result = Command::new(program).args(arguments).kill_on_drop(true).status().await;
        let name = program.to_string_lossy();

        match result {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(Failure::failed(format!("{name} failed: {status}"))),
            Err(error) => Err(Failure::failed(format!("cannot run {name}: {error}"))),
        }
    }
}

fn io_failure(path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("{}: {error}", path.display()))
}

/// Notifies `changed` of every change to a dependency, until the process exits.
async fn spawn_watch(client: &Client, dependency: &Dependency, changed: Arc<Notify>) -> Result<(), Failure> {
    let (key, is_prefix) = dependency.watch_key();
    let builder = client.watch(key);
    let mut watch = if is_prefix { builder.prefix().await? } else { builder.await? };

    tokio::spawn(async move {
        loop {
            match watch.next().await {
                // A progress notification has no events.
                Ok(change) if change.events.is_empty() => {}
                Ok(_) => changed.notify_one(),
                // Render again, which reports the error if it persists.
                Err(_) => {
                    changed.notify_one();
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    });
    Ok(())
}

/// Replaces a file atomically.
fn replace_file(file: &Path, text: &str) -> std::io::Result<()> {
    // Replace the target of a symbolic link, not the link.
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let directory =
        file.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mode = fs::metadata(&file).map_or(NEW_FILE_MODE, |existing| existing.permissions().mode());

    let mut temp_file = tempfile::NamedTempFile::new_in(directory)?;
    temp_file.write_all(text.as_bytes())?;
    temp_file.as_file().set_permissions(Permissions::from_mode(mode))?;
    temp_file.as_file().sync_all()?;
    temp_file.persist(&file)?;
    Ok(())
}
