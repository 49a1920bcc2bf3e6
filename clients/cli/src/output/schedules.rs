//! Formats the schedule of a job, with its runners and its state.

use serde_json::{Value, json};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::{JobGap, JobPause, JobSchedule, JobScheduleStatus};
use tenure_recipes::job::{describe_gap, format_time};

use crate::duration;

/// Returns the lines that `tenure show` prints.
pub fn lines(status: &JobScheduleStatus) -> Vec<String> {
    let mut lines = vec![format!("schedule  {}", describe(status.schedule.as_ref()))];
    lines.extend(status.pause.as_ref().map(|pause| format!("paused    {}", describe_pause(pause))));
    lines.extend(status.unstarted_slot.map(|slot| {
        let label = if status.overdue { "overdue" } else { "due" };
        format!("{label:10}no run has started since the slot {}", format_time(slot))
    }));
    lines.extend(status.manual_run.map(|run| {
        format!("triggered {}, and not started yet", duration::format_utc(run.requested_unix_ms))
    }));
    lines.extend(status.gap.map(|gap| format!("last gap  {} {}", cause(&gap), describe_gap(&gap))));
    lines.push(format!("next      {}", status.next_times.join(", ")));

    if status.runners.is_empty() {
        lines.push(format!(
            "runners   {}",
            if status.served { "none" } else { "none; an outside scheduler starts it" }
        ));
    }
    for runner in &status.runners {
        let other = (runner.schedule != status.schedule).then(|| describe(runner.schedule.as_ref()));
        let other = other.map(|other| format!(", which has the schedule {other}")).unwrap_or_default();
        lines.push(format!("runner    {}{other}", format_process(&runner.host, runner.pid)));
    }
    let unlisted = status.runner_count - status.runners.len() as i64;
    lines.extend((unlisted > 0).then(|| format!("runners   {unlisted} more")));
    lines
}

pub fn json(status: &JobScheduleStatus) -> Value {
    let JobSchedule { cron, time_zone, start_within_s, retries } =
        status.schedule.clone().unwrap_or_default();
    let runners = status.runners.iter().map(|runner| json!({"host": runner.host, "pid": runner.pid}));
    json!({
        "cron": cron,
        "timeZone": Some(time_zone).filter(|zone| !zone.is_empty()),
        "startWithinSeconds": start_within_s,
        "retries": retries,
        "nextSlots": status.next_slots,
        "unstartedSlot": status.unstarted_slot,
        "triggered": status.manual_run.is_some(),
        "runnerCount": status.runner_count,
        "runners": runners.collect::<Vec<_>>(),
        "pause": status.pause.as_ref().map(|pause| {
            json!({"sinceUnixMs": pause.since_unix_ms, "by": pause.by, "reason": pause.reason})
        }),
        "lastGap": status.gap.map(|gap| {
            json!({"cause": cause(&gap), "firstSlot": gap.first_slot, "lastSlot": gap.last_slot, "count": gap.count})
        }),
    })
}

/// Returns the next time, or `paused`.
pub fn next(status: &JobScheduleStatus) -> &str {
    if status.pause.is_some() { "paused" } else { status.next_times.first().map_or("never", String::as_str) }
}

/// Returns a clause about what happens next.
pub fn outlook(status: &JobScheduleStatus) -> String {
    match &status.pause {
        Some(pause) => format!("the job is paused {}", describe_pause(pause)),
        None => format!("the next slot is {}", next(status)),
    }
}

/// Returns the sentence that `tenure why` prints.
pub fn explain(status: &JobScheduleStatus) -> String {
    let runners = match status.runner_count {
        0 if !status.served => "an outside scheduler starts it".to_owned(),
        0 => "no runner waits".to_owned(),
        1 => "1 runner waits".to_owned(),
        count => format!("{count} runners wait"),
    };
    format!("Its schedule is {}; {runners}, and {}.", describe(status.schedule.as_ref()), outlook(status))
}

/// Returns `host:pid` of a runner or a run.
pub fn format_process(host: &str, pid: i64) -> String {
    // A caller of the Jobs service may omit both.
    let host = if host.is_empty() { "an unknown host" } else { host };
    if pid == 0 { host.to_owned() } else { format!("{host}:{pid}") }
}

fn describe(schedule: Option<&JobSchedule>) -> String {
    let JobSchedule { cron, time_zone, start_within_s, retries } = schedule.cloned().unwrap_or_default();
    let mut text = format!("'{cron}' in {}", if time_zone.is_empty() { "UTC" } else { &time_zone });
    if start_within_s > 0 {
        text.push_str(&format!(", start within {}", duration::format_seconds(start_within_s)));
    }
    if retries > 0 {
        text.push_str(&format!(", retries {retries}"));
    }
    text
}

fn describe_pause(JobPause { since_unix_ms, by, reason }: &JobPause) -> String {
    let by = if by.is_empty() { String::new() } else { format!(" by {by}") };
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    format!("since {}{by}{reason}", duration::format_utc(*since_unix_ms))
}

fn cause(gap: &JobGap) -> &'static str {
    match gap.cause() {
        Cause::Missed => "missed",
        Cause::Paused => "paused",
        Cause::Unknown | Cause::Unspecified => "unknown",
    }
}
