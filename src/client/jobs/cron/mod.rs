//! Cron expressions in a time zone.

mod mistakes;

use std::{fmt, time::Duration};

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Year},
};
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};

use self::mistakes::{check_steps, syntax_error};
use crate::types::{
    duration::{may_mean_months, parse_duration},
    error_debug::debug_as_display,
};

/// The fields of an expression, of which the first is optional.
const FIELDS: [Field; 6] = [
    Field { name: "second", first: 0, last: 59, unit: Some("s") },
    Field { name: "minute", first: 0, last: 59, unit: Some("m") },
    Field { name: "hour", first: 0, last: 23, unit: Some("h") },
    Field { name: "day of month", first: 1, last: 31, unit: Some("d") },
    Field { name: "month", first: 1, last: 12, unit: None },
    // Saturday ends the week, so `1/2` does not include Sunday.
    Field { name: "day of week", first: 0, last: 6, unit: Some("d") },
];
const MAX_LEN: usize = 1024;
const HOURS_PER_DAY: usize = 24;
const AMBIGUOUS_DAYS: &str = "the job runs when either the day of month or the day of week \
    matches, but cronie requires both if one contains `*`; put `+` before the day of week to \
    require both, or replace `*` with a range to keep these times";

#[derive(Clone, Copy, PartialEq, Eq)]
struct Field {
    name: &'static str,
    first: u64,
    last: u64,
    /// The unit of `@every` that equals one step.
    unit: Option<&'static str>,
}

/// The error returned by [`Schedule::cron`](crate::Schedule::cron).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field} {value:?} in the schedule: {reason}")]
pub struct ScheduleError {
    field: &'static str,
    value: String,
    reason: String,
}

debug_as_display!(ScheduleError);

impl ScheduleError {
    fn new(field: &'static str, value: &str, reason: &str) -> Self {
        Self {
            field,
            value: value.chars().take(64).collect(),
            reason: reason.replace(char::is_control, "?"),
        }
    }

    /// Returns the invalid part, such as `hour`, `day of week`, `period`, `expression` or `time zone`.
    #[must_use]
    pub fn field(&self) -> &str {
        self.field
    }
}

/// The result of parsing the text of a schedule.
#[derive(Debug)]
pub(super) enum Expression {
    Every(Duration),
    Cron(Box<ZonedCron>),
}

impl Expression {
    pub(super) fn parse(
        text: &str,
        default_zone: &str,
        min_period: Duration,
    ) -> Result<Self, ScheduleError> {
        let (zone, expression) = split_zone(text).unwrap_or((default_zone, text));
        // The prefix does not count, because `Display` adds one to every expression.
        if expression.len() > MAX_LEN {
            let reason = format!("it is longer than {MAX_LEN} bytes");
            return Err(ScheduleError::new("expression", expression, &reason));
        }

        let (first, rest) = split_word(expression);
        if first.eq_ignore_ascii_case("@every") {
            parse_zone(zone)?;
            parse_period(rest, min_period).map(Self::Every)
        } else {
            ZonedCron::parse(expression, zone).map(Box::new).map(Self::Cron)
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct ZonedCron {
    cron: Cron,
    zone: TimeZone,
    text: String,
}

/// Formats the expression with its time zone, in a form that the parser accepts.
///
/// Job records store this text as the schedule's identity, so whitespace and case do not affect it.
impl fmt::Display for ZonedCron {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl ZonedCron {
    fn parse(expression: &str, zone: &str) -> Result<Self, ScheduleError> {
        let fields = expression.split_whitespace().collect::<Vec<_>>().join(" ").to_uppercase();
        check_steps(expression)?;
        let cron = parse(&fields).map_err(|_| syntax_error(expression))?;
        let zone = parse_zone(zone)?;

        let fields = if is_shorthand(&fields) { fields.to_lowercase() } else { fields };
        let text = format!("CRON_TZ={} {fields}", zone.iana_name().unwrap_or("UTC"));
        let parsed = Self { cron, zone, text };

        if parsed.after(0).is_none() {
            let reason = "the day of month never occurs in that month";
            return Err(ScheduleError::new("expression", expression, reason));
        }
        Ok(parsed)
    }

    /// Returns a warning if cronie would combine the two day fields differently.
    pub(super) fn warning(&self) -> Option<&'static str> {
        let pattern = &self.cron.pattern;
        let matches_either = !pattern.is_dom_wildcard()
            && !pattern.is_dow_wildcard()
            && !pattern.matches_dom_and_dow();
        if !matches_either {
            return None;
        }

        // A shorthand such as `@daily` has no day fields.
        let fields: Vec<_> = self.text.split(' ').collect();
        let [.., day_of_month, _month, day_of_week] = fields[..] else { return None };
        let has_wildcard = day_of_month.contains(['*', '?']) || day_of_week.contains(['*', '?']);
        has_wildcard.then_some(AMBIGUOUS_DAYS)
    }

    pub(super) fn after(&self, unix_ms: u64) -> Option<u64> {
        to_millis(&self.cron.find_next_occurrence(&self.whole_second(unix_ms)?, false).ok()?)
    }

    pub(super) fn latest(&self, unix_ms: u64) -> Option<u64> {
        to_millis(&self.cron.find_previous_occurrence(&self.whole_second(unix_ms)?, true).ok()?)
    }

    fn whole_second(&self, unix_ms: u64) -> Option<ZonedDateTime> {
        let time = Timestamp::from_second((unix_ms / 1_000).try_into().ok()?).ok()?;
        Some(ZonedDateTime::new(time, self.zone.clone()))
    }
}

fn to_millis(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

/// Splits text with a `CRON_TZ=` or `TZ=` prefix into the time zone and the expression.
fn split_zone(text: &str) -> Option<(&str, &str)> {
    let (prefix, expression) = split_word(text);
    let (key, zone) = prefix.split_once('=')?;
    let is_zone = key.eq_ignore_ascii_case("CRON_TZ") || key.eq_ignore_ascii_case("TZ");
    is_zone.then_some((zone, expression))
}

fn parse_zone(name: &str) -> Result<TimeZone, ScheduleError> {
    TimeZone::get(name.trim()).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        ScheduleError::new("time zone", name, "expected an IANA name such as Europe/Berlin or UTC")
    })
}

fn parse_period(text: &str, min: Duration) -> Result<Duration, ScheduleError> {
    let text = text.trim();
    let invalid = |reason: &str| ScheduleError::new("period", text, reason);
    if may_mean_months(text) {
        return Err(invalid("M is ambiguous; write m for minutes, or use @monthly"));
    }

    // Unlike a timeout, a period without a unit could be meant in minutes, as in a crontab.
    let has_unit = text.contains(char::is_alphabetic);
    match parse_duration(text) {
        Some(period) if has_unit && period >= min => Ok(period),
        Some(_) if has_unit => Err(invalid(&format!("it must be at least {min:?}"))),
        _ => Err(invalid("expected a duration with a unit, such as 500ms, 90m, 1h30m or 1d")),
    }
}

/// Parses a cron expression without a time zone.
fn parse(expression: &str) -> Result<Cron, String> {
    let mut values = expression.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    // Pair the values with their fields from the end, because the first field is optional.
    for (value, field) in values.iter_mut().rev().zip(FIELDS.into_iter().rev()) {
        let items: Vec<_> = value.split(',').map(|item| rewrite_step(item, field.last)).collect();
        *value = items.join(",");
    }
    let rewritten = values.join(" ");

    let parse_with = |rule| {
        let parser = CronParser::builder().year(Year::Disallowed).fixed_time_rule(rule).build();
        parser.parse(&rewritten).map_err(|error| error.to_string())
    };
    // The matching hours, not their spelling, determine the behaviour at a clock change. A schedule
    // for every hour follows elapsed time, because `SingleValue` does not treat it as fixed.
    let fixed = parse_with(FixedTimeRule::All)?;
    let runs_every_hour = fixed.pattern.hours.values().len() == HOURS_PER_DAY;
    if runs_every_hour { parse_with(FixedTimeRule::SingleValue) } else { Ok(fixed) }
}

/// Rewrites `*/1` as `*`, which leaves a day field unrestricted, and `5/15` as `5-max/15`.
fn rewrite_step(item: &str, max: u64) -> String {
    match item.split_once('/') {
        Some(("*" | "?", step)) if step.trim_start_matches('0') == "1" => "*".to_owned(),
        Some((start, step)) if start.ends_with(char::is_alphanumeric) && !start.contains('-') => {
            format!("{start}-{max}/{step}")
        }
        _ => item.to_owned(),
    }
}

fn is_shorthand(expression: &str) -> bool {
    expression.trim_start().starts_with('@')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_zone_gets_a_form_that_parses() {
        for (expression, advised) in [
            ("0 6 * * * America/New_York", "CRON_TZ=America/New_York 0 6 * * *"),
            ("Europe/Berlin 30 2 * * MON", "CRON_TZ=Europe/Berlin 30 2 * * MON"),
            ("0 0 6 * * * UTC", "CRON_TZ=UTC 0 0 6 * * *"),
            ("0 6 * * * TZ=Europe/Berlin", "CRON_TZ=Europe/Berlin 0 6 * * *"),
            ("@daily Asia/Tokyo", "CRON_TZ=Asia/Tokyo @daily"),
        ] {
            let error = ZonedCron::parse(expression, "UTC").unwrap_err().to_string();
            assert!(error.contains(&format!("`{advised}`")) && error.contains("--tz"), "{error}");
            let (zone, fields) = split_zone(advised).unwrap();
            assert!(ZonedCron::parse(fields, zone).is_ok(), "{advised}");
        }
    }

    #[test]
    fn misplaced_zone_may_be_misspelt() {
        let error = ZonedCron::parse("0 6 * * * America/NewYork", "UTC").unwrap_err().to_string();
        assert!(error.contains("a time zone goes first"), "{error}");
        let error = ZonedCron::parse("0 6 * * MON/WED/FRI", "UTC").unwrap_err();
        assert_eq!(error.field(), "day of week");
    }

    #[test]
    fn error_names_the_field() {
        for (expression, zone, field) in [
            ("61 3 * * *", "UTC", "minute"),
            ("0 24 * * *", "UTC", "hour"),
            ("0 3 * FOO *", "UTC", "month"),
            ("0 3 * * 9", "UTC", "day of week"),
            ("*/0 0 3 * * *", "UTC", "second"),
            ("0 3 * *", "UTC", "expression"),
            ("0 3 30 2 *", "UTC", "expression"),
            ("@daily", "Etc/Unknown", "time zone"),
            ("@daily", "Europe/Nowhere", "time zone"),
        ] {
            assert_eq!(
                ZonedCron::parse(expression, zone).unwrap_err().field(),
                field,
                "{expression}"
            );
        }
    }

    #[test]
    fn daily_job_occurs_once_on_every_day_including_clock_changes() {
        for (expression, zone) in
            [("30 2 * * *", "Europe/Berlin"), ("30 1 * * *", "America/New_York")]
        {
            let cron = ZonedCron::parse(expression, zone).unwrap();
            let date = |unix_ms: u64| cron.whole_second(unix_ms).unwrap().date();
            let mut previous = cron.after(1_800_000_000_000).unwrap();
            for _ in 0..366 {
                let next = cron.after(previous).unwrap();
                assert_eq!(date(next), date(previous).tomorrow().unwrap());
                // Replicas that start at different times must agree on the occurrence.
                for now in (0..9).map(|quarter| previous + quarter * 900_000).chain([next - 1]) {
                    assert_eq!((cron.latest(now), cron.after(now)), (Some(previous), Some(next)));
                }
                previous = next;
            }
        }
    }

    #[test]
    fn latest_and_next_occurrence_agree_around_clock_changes() {
        for zone in ["Europe/Berlin", "America/Havana", "Australia/Lord_Howe"] {
            for expression in ["*/20 0-2 * * *", "0 */2 * * *", "10,40 0-23 * * *"] {
                let cron = ZonedCron::parse(expression, zone).unwrap();
                let start = Timestamp::from_second(1_800_000_000).unwrap();
                for change in cron.zone.following(start).take(2) {
                    let change = u64::try_from(change.timestamp().as_millisecond()).unwrap();
                    let mut previous = cron.latest(change - 7_200_000).unwrap();
                    while previous < change + 7_200_000 {
                        let next = cron.after(previous).unwrap();
                        for now in (previous..next).step_by(600_000).chain([next - 1]) {
                            let found = (cron.latest(now), cron.after(now));
                            assert_eq!(found, (Some(previous), Some(next)), "{cron} at {now}");
                        }
                        previous = next;
                    }
                }
            }
        }
    }
}
