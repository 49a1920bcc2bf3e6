//! Runs the golden scripts in recipes/tests/schedules/, which tell the rules of scheduled jobs. The
//! README there describes their language.

use std::collections::BTreeMap;
use std::path::Path;

use goldenscript::{Block, Command, Context};
use jiff::Timestamp;
use tenure_harness::script::{Args, scripts};
use tenure_proto::job::RunState;
use tenure_proto::tenure::v1::{JobSchedule, JobTrigger, PauseJobRequest, TriggerJobRequest};
use tenure_recipes::Error;
use tenure_recipes::job::{Calendar, Start, describe_gap, format_time};

use super::world::{Event, NAME, World};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// 2027-01-01T00:00:00Z.
const NEW_YEAR: i64 = 1_798_761_600;

#[derive(Clone)]
enum Request {
    Trigger(TriggerJobRequest),
    Pause(PauseJobRequest),
}

struct Script {
    world: World,
    requests: Vec<Request>,
    output: String,
}

impl goldenscript::Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String> {
        let mut args = Args::from_command(command);
        let result = match context.prefix.as_deref() {
            None => self.change_environment(&command.name, &mut args).map(Ok)?,
            Some("operator") => self.operate(&command.name, &mut args)?,
            Some(host) => self.act(host, &command.name, &mut args)?,
        };
        args.finish()?;

        if let Err(error) = result {
            self.print(self.world.now_ms, &format!("refused: {error}"));
        }
        self.world.run_until(self.world.now_ms);
        self.print_events();
        // The output is returned with the block, because goldenscript would prefix it with the caller.
        Ok(String::new())
    }

    fn end_block(&mut self, _: &Block) -> Result<String> {
        Ok(std::mem::take(&mut self.output))
    }
}

impl Script {
    fn change_environment(&mut self, command: &str, args: &mut Args) -> Result<()> {
        match command {
            "wait" => self.world.run_until(self.world.now_ms + millis(&args.string()?)?),
            "until" => self.world.run_until(time(&args.string()?)? * 1_000),
            "backup" => self.world.back_up(),
            "restore" => self.world.restore(),
            "year" => {
                let calendar = Calendar::parse(&args.string()?, &args.named("zone").unwrap_or_default())?;
                self.output += &describe_year(&calendar);
            }
            _ => return Err("unknown command".into()),
        }
        Ok(())
    }

    fn act(&mut self, host: &str, command: &str, args: &mut Args) -> Result<std::result::Result<(), Error>> {
        let settings = self.world.host(host);
        settings.takes_ms = named_millis(args, "takes")?.unwrap_or(settings.takes_ms);
        settings.clock_ms = named_millis(args, "behind")?.map_or(settings.clock_ms, |behind_ms| -behind_ms);
        settings.exit_code = args.named("exit").map_or(Ok(settings.exit_code), |code| code.parse())?;
        let time_zone = args.named("zone").unwrap_or_default();

        match command {
            "set" => {}
            "freeze" => settings.is_frozen = true,
            "kill" => self.world.kill(host),
            "reconnect" => return Ok(self.world.connect(host)),
            "serve" => {
                let start_within_s = named_millis(args, "within")?.unwrap_or(0) / 1_000;
                let retries = args.named_number("retries")?.try_into()?;
                let schedule = JobSchedule { cron: args.string()?, time_zone, start_within_s, retries };
                return Ok(self.world.serve(host, schedule));
            }
            "fire" => {
                let trigger = JobTrigger {
                    cron: args.named("cron").unwrap_or_default(),
                    period_s: named_millis(args, "period")?.unwrap_or(0) / 1_000,
                    slot: args.named("slot").map(|slot| time(&slot)).transpose()?,
                    overdue_after_s: named_millis(args, "overdue_after")?.map(|after_ms| after_ms / 1_000),
                    time_zone,
                    ..JobTrigger::default()
                };
                let text = match self.world.start(host, Some(trigger)) {
                    Ok(Some(Start::Started(_))) => return Ok(Ok(())),
                    Ok(Some(Start::Skipped { warning, .. })) => warning.unwrap_or("skips".to_owned()),
                    Ok(None) => "finds the lock held".to_owned(),
                    Err(error) => return Ok(Err(error)),
                };
                self.print(self.world.now_ms, &format!("{host} {text}"));
            }
            _ => return Err("unknown command".into()),
        }
        Ok(Ok(()))
    }

    fn operate(&mut self, command: &str, args: &mut Args) -> Result<std::result::Result<(), Error>> {
        let (name, condition) = (NAME.to_owned(), self.world.condition());
        let request = match command {
            "trigger" => {
                let slot = args.named("slot");
                let is_date = slot.as_ref().is_some_and(|slot| !slot.contains(' '));
                let slot =
                    slot.map(|slot| time(&if is_date { slot + " 00:00" } else { slot })).transpose()?;
                Request::Trigger(TriggerJobRequest { name, condition, slot, is_date })
            }
            "pause" | "resume" => Request::Pause(PauseJobRequest {
                name,
                condition,
                paused: command == "pause",
                ..Default::default()
            }),
            "resend" => self.requests[usize::try_from(args.number()? - 1)?].clone(),
            "show" | "doctor" => {
                let lines = if command == "show" { self.show() } else { self.doctor() };
                lines.iter().for_each(|line| self.print(self.world.now_ms, line));
                return Ok(Ok(()));
            }
            _ => return Err("unknown command".into()),
        };

        self.requests.push(request.clone());
        Ok(match request {
            Request::Trigger(request) => self.world.trigger(request),
            Request::Pause(request) => self.world.pause(request),
        })
    }

    fn show(&self) -> Vec<String> {
        let Some(status) = self.world.status() else { return vec!["no schedule".to_owned()] };
        let hosts: Vec<_> = status.runners.iter().map(|runner| runner.host.as_str()).collect();
        let pause = if status.pause.is_some() { ", paused" } else { "" };
        let schedule =
            format!("schedule '{}'{pause}; runners {hosts:?}", status.schedule.unwrap_or_default().cron);
        vec![schedule, format!("next: {}", status.next_times.join(", "))]
    }

    fn doctor(&self) -> Vec<String> {
        let problems = self
            .world
            .problems()
            .into_iter()
            .map(|problem| format!("[{}] {}", problem.code, problem.predicate));
        Some(problems.collect::<Vec<_>>())
            .filter(|lines| !lines.is_empty())
            .unwrap_or(vec!["no problems".to_owned()])
    }

    fn print_events(&mut self) {
        for (unix_ms, event) in std::mem::take(&mut self.world.events) {
            let text = match event {
                Event::Started(run) => {
                    let kind = if run.greatest_slot.is_some() { "a manual run for" } else { "slot" };
                    let attempt =
                        if run.attempt > 1 { format!(", attempt {}", run.attempt) } else { String::new() };
                    format!("{} starts {kind} {}{attempt}", run.host, short(run.slot))
                }
                Event::Finished(run) if run.state == RunState::Failed => format!("{} fails", run.host),
                Event::Finished(run) if run.started_unix_ms < unix_ms => format!("{} succeeds", run.host),
                Event::Finished(_) => continue,
                Event::Ignored(host) => format!("{host} ignores an offer"),
                Event::Gap(gap) => {
                    format!("{}: {}", gap.cause().as_str_name().to_lowercase(), describe_gap(&gap))
                }
            };
            self.print(unix_ms, &text);
        }
    }

    fn print(&mut self, unix_ms: i64, text: &str) {
        self.output += &format!("{}  {text}\n", short(unix_ms / 1_000));
    }
}

/// Counts the slots of 2027, and lists those that do not follow their predecessor by the usual interval.
fn describe_year(calendar: &Calendar) -> String {
    let slots: Vec<i64> =
        calendar.after(NEW_YEAR - 1).take_while(|slot| *slot < NEW_YEAR + 365 * 86_400).collect();
    let mut counts = BTreeMap::new();
    for pair in slots.windows(2) {
        *counts.entry(pair[1] - pair[0]).or_insert(0) += 1;
        // Both directions of the search must agree, at a slot and between two.
        for time in [pair[0], pair[0].midpoint(pair[1]), pair[1] - 1] {
            assert_eq!(
                (calendar.latest(time), calendar.next(time)),
                (Some(pair[0]), Some(pair[1])),
                "at {time}"
            );
        }
    }

    let mut text = format!("{} slots\n", slots.len());
    for pair in slots.windows(2).filter(|pair| counts[&(pair[1] - pair[0])] < 10) {
        let [before, after] = [pair[0], pair[1]].map(|slot| calendar.zone().format(slot));
        let minutes = (pair[1] - pair[0]) / 60;
        text +=
            &format!("{}h{:02}m from {} to {}\n", minutes / 60, minutes % 60, &before[5..16], &after[5..16]);
    }
    text
}

/// Formats a time of 2027 in UTC, such as `01-31 23:00:00`.
fn short(unix_s: i64) -> String {
    format_time(unix_s)[5..19].replace('T', " ")
}

/// Parses a time as [`short`] formats it. The seconds are optional.
fn time(text: &str) -> Result<i64> {
    Ok(format!("2027-{text}Z").parse::<Timestamp>().map_err(|error| error.to_string())?.as_second())
}

fn millis(text: &str) -> Result<i64> {
    let (number, unit) = text.split_at(text.len() - 1);
    let units = [("s", 1), ("m", 60), ("h", 3_600), ("d", 86_400)];
    let (_, seconds) = units.iter().find(|(name, _)| *name == unit).ok_or("unknown unit")?;
    Ok(number.parse::<i64>()? * seconds * 1_000)
}

fn named_millis(args: &mut Args, name: &str) -> Result<Option<i64>> {
    args.named(name).map(|text| millis(&text)).transpose()
}

#[test]
fn scripts_match_golden_files() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/schedules");
    let scripts = scripts(&folder);
    assert!(scripts.len() > 15, "only {} scripts in {}", scripts.len(), folder.display());

    for (name, _) in &scripts {
        let mut script =
            Script { world: World::new(NEW_YEAR * 1_000), requests: Vec::new(), output: String::new() };
        goldenscript::run(&mut script, folder.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
}
