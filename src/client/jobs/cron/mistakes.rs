//! Explains an invalid cron expression, and gives the right spelling where there is one.

use super::{FIELDS, Field, ScheduleError, is_shorthand, parse, parse_zone};

impl Field {
    /// The number of values.
    fn size(self) -> u64 {
        self.last.saturating_sub(self.first).saturating_add(1)
    }

    /// Parses `value` as this field of an expression that has no other restriction.
    fn check(self, value: &str) -> Result<(), String> {
        let among_wildcards = FIELDS.map(|other| if other == self { value } else { "*" });
        parse(&among_wildcards.join(" ")).map(drop)
    }

    /// Returns the number of a single value, which may be a name such as `FRI`.
    fn number(self, value: &str) -> Option<u64> {
        let names = match self.name {
            "month" => "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC",
            "day of week" => "SUN MON TUE WED THU FRI SAT",
            _ => "",
        };
        let mut numbered = names.split_whitespace().zip(self.first..);
        let found = numbered.find(|(name, _)| name.eq_ignore_ascii_case(value));
        found.map(|(_, number)| number).or_else(|| value.parse().ok())
    }
}

/// Pairs an expression's values with their fields, from the last one. Returns none unless it has five or six.
fn fields_of(expression: &str) -> Vec<(&str, Field)> {
    let values: Vec<&str> = expression.split_whitespace().collect();
    if !(5..=6).contains(&values.len()) {
        return Vec::new();
    }
    values.into_iter().rev().zip(FIELDS.into_iter().rev()).collect()
}

/// Refuses a step that exceeds its field. Steps restart with the field, so `*/90` would mean every 60 minutes.
pub(super) fn check_steps(expression: &str) -> Result<(), ScheduleError> {
    for (value, field) in fields_of(expression) {
        let size = field.size();
        let Some(step) = value.split(',').filter_map(step_of).find(|step| *step > size) else {
            continue;
        };

        let advice = match field.unit {
            Some(unit) => format!(
                "write `@every {step}{unit}` for that interval, which ignores the other fields and the time zone"
            ),
            None => "list the months instead".to_owned(),
        };
        let reason = format!("a step above {size} matches only the first value; {advice}");
        return Err(ScheduleError::new(field.name, value, &reason));
    }
    Ok(())
}

fn step_of(item: &str) -> Option<u64> {
    let (_range, step) = item.split_once('/')?;
    step.parse().ok()
}

/// Explains why the parser has rejected an expression.
pub(super) fn syntax_error(expression: &str) -> ScheduleError {
    if expression.trim().eq_ignore_ascii_case("@reboot") {
        let reason = "replicas have no common start; to run a job at start, call once_per before schedule, \
            or use `quorumlock run --once-per 10m NAME COMMAND; exec quorumlock cron NAME SCHEDULE COMMAND`";
        return ScheduleError::new("expression", expression, reason);
    }
    if let Some(zone) = expression.split_whitespace().find_map(misplaced_zone) {
        let words = expression.split_whitespace();
        let fields: Vec<_> = words.filter(|word| misplaced_zone(word).is_none()).collect();
        let reason = format!(
            "a time zone goes first, as in `CRON_TZ={zone} {}`, or in the option --tz of the CLI",
            fields.join(" ")
        );
        return ScheduleError::new("expression", expression, &reason);
    }
    if is_shorthand(expression) {
        let reason = "expected @hourly, @daily, @weekly, @monthly, @yearly or @every with a period";
        return ScheduleError::new("expression", expression, reason);
    }
    if let Some(fields) = without_year(expression) {
        let reason = format!(
            "a year is not supported, and a sixth field gives the seconds and comes first; write `{fields}` \
             as the fields{}",
            weekday_caveat(&fields)
        );
        return ScheduleError::new("expression", expression, &reason);
    }
    if let Some(error) = invalid_field(expression) {
        return error;
    }

    let reason = "expected five fields (minute, hour, day of month, month, day of week), \
        optionally after a seconds field";
    ScheduleError::new("expression", expression, reason)
}

/// Returns the time zone that a word of an expression names, with or without a prefix such as `TZ=`.
fn misplaced_zone(word: &str) -> Option<&str> {
    const AREAS: [&str; 6] = ["Africa", "America", "Asia", "Australia", "Europe", "Pacific"];

    let name = word.rsplit('=').next()?;
    // A misspelt city counts too.
    let has_area = name
        .split_once('/')
        .is_some_and(|(area, _city)| AREAS.iter().any(|known| known.eq_ignore_ascii_case(area)));
    (has_area || parse_zone(name).is_ok()).then_some(name)
}

/// Returns a valid expression that remains without a last field for the year, as Quartz and AWS have.
fn without_year(expression: &str) -> Option<String> {
    let mut values: Vec<&str> = expression.split_whitespace().collect();
    let last = values.pop()?;
    let has_four_digits =
        last.split(['-', ',', '/']).any(|part| part.parse::<u16>().is_ok_and(|year| year >= 1970));
    // Without a `?`, which those dialects require, a last `*` is more likely the day of week.
    let is_year = has_four_digits || last == "*" && values.contains(&"?");

    let fields = values.join(" ");
    (is_year && parse(&fields).is_ok()).then_some(fields)
}

/// The dialects with a year number the days of the week differently.
fn weekday_caveat(fields: &str) -> &'static str {
    let day_of_week = fields.rsplit(' ').next().unwrap_or_default();
    if day_of_week.starts_with(|c: char| c.is_ascii_digit()) {
        ", but check the day of week: 1 is Monday here, and Sunday in Quartz and AWS"
    } else {
        ""
    }
}

/// Finds the invalid field by parsing each one alone, because the parser does not report it.
fn invalid_field(expression: &str) -> Option<ScheduleError> {
    for (value, field) in fields_of(expression) {
        let Err(reason) = field.check(value) else { continue };

        let items =
            value.split(',').map(|item| unwrap_range(item, field).unwrap_or(item.to_owned()));
        let unwrapped = items.collect::<Vec<_>>().join(",");
        let reason = match field.check(&unwrapped) {
            Ok(()) => format!("a range cannot wrap around; write `{unwrapped}`"),
            Err(_) => reason,
        };
        return Some(ScheduleError::new(field.name, value, &reason));
    }
    None
}

/// Rewrites a range that passes the end of its field: `22-6` as `22-23,0-6`, and `23-5/2` as `23,1,3,5`.
fn unwrap_range(item: &str, field: Field) -> Option<String> {
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let (start, end) = range.split_once('-')?;
    let (start, end) = (field.number(start)?, field.number(end)?);
    let step = step.parse::<usize>().ok().filter(|step| *step > 0)?;
    if start <= end || start > field.last {
        return None;
    }

    let Field { first, last, .. } = field;
    if step == 1 {
        return Some(format!("{},{}", span(start, last), span(first, end)));
    }
    let values = (start..=last).chain(first..=end).step_by(step);
    Some(values.map(|value| value.to_string()).collect::<Vec<_>>().join(","))
}

fn span(start: u64, end: u64) -> String {
    if start == end { start.to_string() } else { format!("{start}-{end}") }
}
