//! Derives from the record of a job's latest run when the next one is due.

use tenure_proto::job::{Missed, Record};

use super::period::{HOUR_S, Zone};

/// Time by which a trigger may follow its usual time.
pub(super) const GRACE_S: i64 = 1_800;
/// A regular trigger varies by less than the period divided by this. For a day, that covers
/// daylight saving time.
pub const JITTER_DIVISOR: i64 = 20;

pub fn is_overdue(run: &Record, now_unix_ms: i64) -> bool {
    overdue_unix_ms(run).is_some_and(|overdue| now_unix_ms >= overdue)
}

/// Returns the time from which the job is overdue unless it starts again, or `None` for never.
pub fn overdue_unix_ms(run: &Record) -> Option<i64> {
    if let Some(after_s) = run.overdue_after_s {
        return (after_s > 0).then(|| run.started_unix_ms.saturating_add(after_s.saturating_mul(1_000)));
    }
    if run.period_s <= 0 {
        return None;
    }

    // A job that names its slots may always start in the following period: "yesterday".
    // A rerun starts late too, but keeps its trigger.
    let trigger_s = run.triggered_unix_ms() / 1_000;
    let is_trailing = trigger_s.saturating_sub(run.slot) / run.period_s == 1;
    let periods_s = run.period_s.saturating_mul(if is_trailing { 3 } else { 2 });
    // A local day can have 25 hours.
    let margin_s = if run.time_zone.is_some() && run.period_s > HOUR_S { HOUR_S } else { 0 };
    Some(run.slot.saturating_add(periods_s).saturating_add(margin_s).saturating_mul(1_000))
}

/// Returns the time from which the next start is late, if the triggers are regular. Returns
/// `None` for a job without a period, or with a limit of its own.
pub fn late_unix_ms(run: &Record) -> Option<i64> {
    if run.period_s <= 0 || run.overdue_after_s.is_some() {
        return None;
    }

    let zone = Zone::named(run.time_zone.as_deref().unwrap_or("")).ok()?;
    let trigger_s = run.usual_unix_ms() / 1_000;
    Some(zone.one_period_after(trigger_s, run.period_s).saturating_add(GRACE_S).saturating_mul(1_000))
}

/// Returns the slot and the trigger of the latest run that was due after this one and has not
/// started. Returns `None` too if the job's schedule is not regular.
pub fn missed(run: &Record, now_unix_ms: i64) -> Option<(i64, i64)> {
    if run.period_s <= 0 || run.overdue_after_s.is_some() {
        return None;
    }
    let zone = Zone::named(run.time_zone.as_deref().unwrap_or("")).ok()?;
    let trigger_s = run.usual_unix_ms() / 1_000;

    // The scheduler may be about to start the run. A change of the local clock can add a period.
    let due_s = now_unix_ms / 1_000 - GRACE_S.min(run.period_s / JITTER_DIVISOR);
    let periods = due_s.checked_sub(trigger_s)? / run.period_s + 1;
    let later = |unix_s: i64, periods: i64| match run.period_s {
        ..=HOUR_S => unix_s.saturating_add(periods.saturating_mul(run.period_s)),
        _ => zone.one_period_after(unix_s, periods.saturating_mul(run.period_s)),
    };
    let periods = (1..=periods).rev().find(|periods| later(trigger_s, *periods) <= due_s)?;

    // The slot keeps its distance from the trigger, which matters if the job names its slots.
    Some((later(run.slot, periods), later(trigger_s, periods).saturating_mul(1_000)))
}

/// Returns the periods between two runs of a job with a regular schedule, if there are any.
pub(super) fn missed_between(last: &Record, run: &Record) -> Option<Missed> {
    let is_same_schedule = (last.period_s, &last.time_zone) == (run.period_s, &run.time_zone);
    if run.period_s <= 0 || !is_same_schedule || last.overdue_after_s.or(run.overdue_after_s).is_some() {
        return None;
    }

    // Rounding evens out a change of the local clock.
    let zone = Zone::named(run.time_zone.as_deref().unwrap_or("")).ok()?;
    let count = (run.slot - last.slot + run.period_s / 2) / run.period_s - 1;
    let (_, first_slot) = zone.period_at(last.slot, run.period_s);
    let (last_slot, _) = zone.period_at(run.slot - 1, run.period_s);
    (count > 0 && first_slot <= last_slot).then_some(Missed { first_slot, last_slot, count })
}

/// Returns whether the skip that `run` records came at the job's usual time, while `run` did not.
pub fn has_displaced_usual_run(run: &Record) -> bool {
    let (Some(skipped_ms), Some(usual_ms)) = (run.skipped_unix_ms, run.previous_trigger_unix_ms) else {
        return false;
    };
    let period_ms = run.period_s.saturating_mul(1_000);
    let is_usual = |unix_ms: i64| {
        let shift_ms = unix_ms.saturating_sub(usual_ms).rem_euclid(period_ms);
        shift_ms.min(period_ms - shift_ms) < period_ms / JITTER_DIVISOR
    };
    period_ms > 0 && is_usual(skipped_ms) && !is_usual(run.triggered_unix_ms())
}

/// Returns whether nothing in `run` says when the next run is due, not even "never".
pub fn is_unwatched(run: &Record) -> bool {
    run.period_s <= 0 && run.cron.is_none() && run.overdue_after_s.is_none()
}
