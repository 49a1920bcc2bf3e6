//! The subcommand `watch`, which follows changes of keys, locks, an election or a service. On a
//! terminal, locks and services are shown as a table that is redrawn. Otherwise each change is
//! printed on its own line.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::{ArgGroup, Args};
use serde_json::json;
use tenure_client::proto::mvccpb::event::EventType;
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::watch_instances_response::Event;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, ObserverEvent};

use super::queries::inspect_lock;
use crate::commands::keys::{key_bytes, pair_json};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::elections::{TERMS, format_end, format_leader};
use crate::output::instances::{self, INSTANCES};
use crate::output::locks::LOCKS;
use crate::output::{self, Format, Output, print_json, print_line, warn};

/// Interval of the calls that detect an outage.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Runs until Ctrl-C or until standard output is closed, as by `| head -n 1`. A watch of keys
loses no events when members fail. Other watches continue from the current state after a reconnect,
and may miss changes in between.

Examples:
  tenure watch jobs/ --prefix
  tenure watch jobs/ --prefix --from 812 -o json
  tenure watch --locks
  tenure watch --locks jobs/ | grep delayed
  tenure watch --election db/main
  tenure watch --service web";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("of_key").multiple(true).conflicts_with_all(["locks", "election", "service"]))]
pub struct Watch {
    /// Key to watch
    #[arg(required_unless_present_any = ["locks", "election", "service"])]
    key: Option<OsString>,
    /// Watch all keys with the prefix KEY
    #[arg(long, requires = "key", group = "of_key")]
    prefix: bool,
    /// Decode KEY from hexadecimal
    #[arg(long, requires = "key", group = "of_key")]
    hex: bool,
    /// Start at this revision, which may be in the past
    #[arg(
        long,
        value_name = "REVISION",
        default_value_t = 0,
        hide_default_value = true,
        requires = "key",
        group = "of_key"
    )]
    from: i64,
    /// Watch the locks with this name prefix, or all locks if it is omitted
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = "", conflicts_with = "key")]
    locks: Option<String>,
    /// Watch the terms and vacancies of an election
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "locks"])]
    election: Option<String>,
    /// Watch the instances of a service
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "locks", "election"])]
    service: Option<String>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Warns while the cluster does not respond, because watches wait for it silently. The calls also make
/// an idle client leave a member that hangs.
async fn report_outages(client: &Client) -> ! {
    let mut was_unavailable = false;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let failure = client.members().list().await.err().map(Failure::from).filter(Failure::had_no_response);

        match &failure {
            Some(failure) if !was_unavailable => {
                warn(&format!("the watch may be outdated: {failure}; retrying"))
            }
            None if was_unavailable => warn("the cluster responds again"),
            _ => {}
        }
        was_unavailable = failure.is_some();
    }
}

impl Watch {
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        tokio::select! {
            result = self.follow(&client) => result,
            () = output::stdout_closed() => Ok(()),
            never = report_outages(&client) => match never {},
        }
    }

    /// Watches the locks, election, service or keys that the flags select. Ends only with an error.
    async fn follow(&self, client: &Client) -> Result<(), Failure> {
        if let Some(prefix) = &self.locks {
            return self.readable_locks(client, prefix).await;
        }
        if let Some(name) = &self.election {
            return self.election(client, name).await;
        }
        match &self.service {
            Some(name) => self.service(client, name).await,
            None => self.keys(client, self.key.as_deref().unwrap_or_default()).await,
        }
    }

    /// Watches a key or prefix and prints one line per event.
    async fn keys(&self, client: &Client, key: &OsStr) -> Result<(), Failure> {
        let builder = client.watch(key_bytes(key, self.hex)?).from(self.from);
        let mut watch = if self.prefix { builder.prefix().await? } else { builder.await? };

        loop {
            let change = watch.next().await?;
            for event in change.events {
                let is_put = event.r#type() == EventType::Put;
                let pair = event.kv.unwrap_or_default();
                let revision = change.revision;
                let key = output::escape_bytes(&pair.key);

                let line = match self.output.format {
                    Format::Json if is_put => {
                        output::json_line(&json!({ "revision": revision, "put": pair_json(&pair) }))
                    }
                    Format::Json => output::json_line(
                        &json!({ "revision": revision, "del": output::bytes_json(&pair.key) }),
                    ),
                    Format::Table if is_put => {
                        format!("{revision}  put  {key} = {}", output::escape_bytes(&pair.value))
                    }
                    Format::Table => format!("{revision}  del  {key}"),
                };
                print_line(&line)?;
            }
        }
    }

    /// Returns whether the output is a table that is redrawn.
    fn is_interactive(&self) -> bool {
        self.output.format == Format::Table && std::io::stdout().is_terminal()
    }

    /// Watches all locks whose names start with `prefix`. If this user may read only the lock with
    /// exactly that name, warns and watches that lock instead.
    async fn readable_locks(&self, client: &Client, prefix: &str) -> Result<(), Failure> {
        let all_locks = WatchLocksRequest { name: prefix.to_owned(), prefix: true };
        let result = self.locks(client, all_locks).await;

        let is_denied = matches!(&result, Err(failure) if failure.is_denied());
        let may_read_only_one = is_denied && inspect_lock(client, prefix).await.is_ok();
        if !may_read_only_one {
            return result;
        }

        warn(&format!("this user may not read all locks with this prefix; watching only {prefix}"));
        self.locks(client, WatchLocksRequest { name: prefix.to_owned(), prefix: false }).await
    }

    /// Watches the locks that `request` selects, and prints each change or redraws the table.
    async fn locks(&self, client: &Client, request: WatchLocksRequest) -> Result<(), Failure> {
        let mut watch = client.admin().watch_locks(request);
        let mut locks: BTreeMap<String, LockSummary> = BTreeMap::new();
        let mut has_full_state = false;
        let mut known_open_count = 0;
        // Previously known locks that the server has not resent since the last reconnect.
        let mut missing = BTreeSet::new();

        loop {
            let mut response = watch.next().await?;
            // After a reset or a reconnect, the server sends the full state again.
            if response.reset || known_open_count != watch.openings() {
                known_open_count = watch.openings();
                missing = locks.keys().cloned().collect();
                has_full_state = false;
            }

            for lock in &response.locks {
                missing.remove(&lock.name);
            }
            // Locks that the full state omits were released in the meantime.
            if response.complete {
                let free = |name| LockSummary { name, ..LockSummary::default() };
                response.locks.extend(std::mem::take(&mut missing).into_iter().map(free));
            }

            for lock in response.locks {
                self.print_change(&LOCKS.line(self.output.format, &lock))?;
                let is_free = lock.holder_count == 0 && lock.waiter_count == 0 && lock.delay.is_none();
                if is_free {
                    locks.remove(&lock.name);
                } else {
                    locks.insert(lock.name.clone(), lock);
                }
            }

            has_full_state |= response.complete;
            if has_full_state && self.is_interactive() {
                redraw(&LOCKS.list(locks.values()).text())?;
            }
        }
    }

    /// Prints a line, unless the output is a table that is redrawn.
    fn print_change(&self, line: &str) -> Result<(), Failure> {
        if self.is_interactive() { Ok(()) } else { print_line(line) }
    }

    /// Observes an election and prints one line per event.
    async fn election(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let mut observer = client.election(name).observe();
        loop {
            let event = observer.next().await?;
            if self.output.format == Format::Json {
                print_json(&election_json(&event))?;
                continue;
            }

            let line = match &event {
                ObserverEvent::Started(term) => {
                    format!("epoch {}  led by {}  token {}", term.epoch, format_leader(term), term.token)
                }
                ObserverEvent::Ended(term) => {
                    let cause = format_end(term);
                    format!("epoch {}  ended: {cause} {}", term.epoch, term.note).trim_end().to_owned()
                }
                ObserverEvent::Proclaimed(proclamation) => {
                    format!("epoch {}  proclaims {}", proclamation.epoch, proclamation.value)
                }
                ObserverEvent::Vacant(_) => "no leader".to_owned(),
                ObserverEvent::Gap(gap) => {
                    format!("epochs {} to {} are no longer in the history", gap.from, gap.to)
                }
                ObserverEvent::Progress(_) => continue,
            };
            print_line(&output::escape(&line))?;
        }
    }

    /// Watches the instances of a service, and prints each change or redraws the table.
    async fn service(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let services = Some(ServiceRange { which: Some(Which::Service(name.to_owned())) });
        let request = WatchInstancesRequest { services, ..WatchInstancesRequest::default() };
        let mut watch = client.admin().watch_instances(request);
        let mut instances: BTreeMap<String, Instance> = BTreeMap::new();
        let mut snapshot = BTreeMap::new();
        let mut known_open_count = 0;

        loop {
            let event = watch.next().await?.event;
            // After a reset or a reconnect, the server starts a new snapshot.
            if matches!(event, Some(Event::Reset(_))) || known_open_count != watch.openings() {
                known_open_count = watch.openings();
                snapshot.clear();
            }

            match event {
                Some(Event::SnapshotPart(part)) => {
                    snapshot.extend(
                        part.instances
                            .into_iter()
                            .map(|instance| (instances::id(&instance).to_owned(), instance)),
                    );
                    continue;
                }
                Some(Event::SnapshotEnd(_)) => {
                    for id in instances.keys().filter(|id| !snapshot.contains_key(*id)) {
                        self.print_removal(id)?;
                    }
                    instances = std::mem::take(&mut snapshot);
                    for instance in instances.values() {
                        self.print_change(&INSTANCES.line(self.output.format, instance))?;
                    }
                }
                Some(Event::Delta(delta)) => {
                    for instance in delta.upserts {
                        self.print_change(&INSTANCES.line(self.output.format, &instance))?;
                        instances.insert(instances::id(&instance).to_owned(), instance);
                    }
                    for removal in delta.removals {
                        self.print_removal(&removal.id)?;
                        instances.remove(&removal.id);
                    }
                }
                Some(Event::Bookmark(_) | Event::Reset(_)) | None => continue,
            }

            if self.is_interactive() {
                redraw(&INSTANCES.list(instances.values()).text())?;
            }
        }
    }

    fn print_removal(&self, id: &str) -> Result<(), Failure> {
        self.print_change(&match self.output.format {
            Format::Json => output::json_line(&json!({ "removed": id })),
            Format::Table => format!("{}  removed", output::escape(id)),
        })
    }
}

fn election_json(event: &ObserverEvent) -> serde_json::Value {
    match event {
        ObserverEvent::Started(term) => json!({ "started": TERMS.object(term) }),
        ObserverEvent::Ended(term) => json!({ "ended": TERMS.object(term) }),
        ObserverEvent::Proclaimed(proclamation) => {
            json!({ "proclaimed": proclamation.value, "epoch": proclamation.epoch })
        }
        ObserverEvent::Vacant(vacant) => json!({ "vacantAfter": vacant.epoch }),
        ObserverEvent::Gap(gap) => json!({ "gap": [gap.from, gap.to] }),
        ObserverEvent::Progress(_) => json!({}),
    }
}

/// Draws the table over the previous one.
fn redraw(table: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    // Move to the top left, clear the rest of each line, and clear everything below the table.
    let text = format!("\x1b[H{}\x1b[K\n\x1b[J", table.replace('\n', "\x1b[K\n"));
    let drawn = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    drawn.map_err(|error| Failure::failed(format!("cannot write to the terminal: {error}")))
}
