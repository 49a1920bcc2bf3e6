//! The scheduled times of a crontab expression in a time zone.
//!
//! A time that daylight saving skips moves to the first valid moment, and a repeated one counts once.
//! An expression that matches every hour follows real time instead.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, Weekday};
use jiff::civil::{Date, date};
use jiff::{Timestamp, ZonedDateTime};

use super::period::Zone;
use crate::refusal::{Reason, Refusal};

/// Maximum length of an expression. A list of all 60 minutes has 169 bytes.
const EXPRESSION_BYTES_MAX: usize = 512;

#[derive(Clone, Debug)]
pub struct Calendar {
    expression: String,
    cron: Box<Cron>,
    zone: Zone,
}

impl Calendar {
    /// Parses an expression for the zone with this IANA name. The empty name means UTC.
    pub fn parse(expression: &str, time_zone: &str) -> Result<Calendar, Refusal> {
        let zone = Zone::named(time_zone)?;
        if expression.len() > EXPRESSION_BYTES_MAX {
            let text = format!(
                "a cron expression must have at most {EXPRESSION_BYTES_MAX} bytes, got {}",
                expression.len()
            );
            return Err(Refusal::new(Reason::Invalid, text));
        }

        let expression = expression.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase();

        // As in crontab, either day field suffices only if neither starts with `*`.
        let needs_both_days = expression.rsplit(' ').step_by(2).take(2).any(|field| field.starts_with('*'));
        let parse = |rule| {
            let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
            let parser = parser.dom_and_dow(needs_both_days);
            parser.sloppy_ranges(true).fixed_time_rule(rule).build().parse(&expression).map_err(|error| {
                let text = format!(
                    "invalid cron expression {expression:?}: {}; expected minute, hour, day, month and \
                     weekday, such as \"30 6 * * mon-fri\"",
                    error.to_string().trim_end_matches('.').escape_debug()
                );
                Refusal::new(Reason::Invalid, text)
            })
        };

        let mut cron = parse(FixedTimeRule::All)?;
        if (0..24).all(|hour| cron.pattern.hour_match(hour).unwrap_or(false)) {
            cron = parse(FixedTimeRule::SingleValue)?;
        }

        // A search for a date that never comes would go through thousands of years.
        if !has_date(&cron) {
            let text = format!("the cron expression {expression:?} matches no time; check its day and month");
            return Err(Refusal::new(Reason::Invalid, text));
        }
        Ok(Calendar { expression, cron: Box::new(cron), zone })
    }

    /// Returns the expression in lower case, with single spaces.
    pub fn expression(&self) -> &str {
        &self.expression
    }

    pub fn zone(&self) -> &Zone {
        &self.zone
    }

    /// Returns the first scheduled time after `unix_s`.
    pub fn next(&self, unix_s: i64) -> Option<i64> {
        let inclusive = false;
        let next = self.cron.find_next_occurrence(&self.zoned(unix_s)?, inclusive).ok()?;
        Some(next.timestamp().as_second())
    }

    /// Returns the last scheduled time up to and including `unix_s`.
    pub fn latest(&self, unix_s: i64) -> Option<i64> {
        let inclusive = true;
        let latest = self.cron.find_previous_occurrence(&self.zoned(unix_s)?, inclusive).ok()?;
        Some(latest.timestamp().as_second())
    }

    /// Returns the scheduled times after `unix_s`, in order.
    pub fn after(&self, unix_s: i64) -> impl Iterator<Item = i64> {
        std::iter::successors(self.next(unix_s), |time| self.next(*time))
    }

    fn zoned(&self, unix_s: i64) -> Option<ZonedDateTime> {
        Some(ZonedDateTime::new(Timestamp::from_second(unix_s).ok()?, self.zone.rules().clone()))
    }
}

/// Returns whether any date matches. The calendar repeats after 28 years.
fn has_date(cron: &Cron) -> bool {
    let matches = |day: &Date| {
        let [month, number, weekday] =
            [day.month(), day.day(), day.weekday().to_sunday_zero_offset()].map(|part| part as u32);
        let weekday = Weekday::from_days_from_sunday(weekday);
        cron.pattern.month_match(month).unwrap_or(false)
            && cron.pattern.day_match(day.year().into(), month, number, weekday).unwrap_or(false)
    };
    let days = std::iter::successors(Some(date(2000, 1, 1)), |day| day.tomorrow().ok());
    days.take_while(|day| day.year() < 2028).any(|day| matches(&day))
}
