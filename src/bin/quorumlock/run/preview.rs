//! Builds the schedule of `quorumlock cron`, and shows its coming run times.

use std::{env, time::SystemTime};

use jiff::{Timestamp, tz::TimeZone};
use quorumlock::Schedule;

use crate::{
    args::Cron,
    exit::End,
    output::{
        failure::{Failure, note},
        show::write,
    },
};

/// RFC 3339, and the day of the week.
const FORMAT: &str = "%Y-%m-%dT%H:%M:%S%.f%:z %a";

pub(super) fn schedule(cron: &Cron) -> Result<Schedule, Failure> {
    let schedule = Schedule::cron(cron.expression(), cron.zone())
        .map_err(|error| Failure::new(End::Usage, &error))?;
    let schedule = schedule.catch_up(cron.catch_up).jitter(cron.jitter).attempts(cron.attempts);
    Ok(match cron.total_attempts {
        Some(total) => schedule.total_attempts(total),
        None => schedule,
    })
}

/// `quorumlock cron --next`.
pub(crate) fn print(cron: &Cron, count: u16) -> Result<End, Failure> {
    let schedule = schedule(cron)?;
    if let Some(warning) = schedule.warning() {
        note(warning);
    }
    if !cron.jitter.is_zero() {
        note("each run starts up to --jitter after these times");
    }

    let zone = time_zone(cron, &schedule)?;
    for time in coming_times(&schedule).map_while(|at| local(at, &zone)).take(count.into()) {
        write(format!("{time}\n"));
    }
    Ok(End::Exited(0))
}

/// Describes the time zone and the next run, for the log of a scheduler that starts.
pub(super) fn next_run(cron: &Cron, schedule: &Schedule) -> Result<String, Failure> {
    let zone = time_zone(cron, schedule)?;
    let zone_name = zone.iana_name().unwrap_or(cron.zone()).to_owned();
    let start = coming_times(schedule).next().map(|at| schedule.start_with_jitter(&cron.name, at));
    let next = start.and_then(|start| local(start, &zone)).unwrap_or_else(|| "never".to_owned());
    // The jitter of a past time may not have ended yet.
    let exception =
        if cron.jitter.is_zero() { "now if one was missed" } else { "earlier if one is pending" };
    let mut line = format!(
        "{} is scheduled in the time zone {zone_name}; next run: {next}, or {exception}",
        cron.name
    );

    let has_zone = cron.tz.is_some() || cron.expression().contains("TZ=");
    let is_variable_set =
        env::var("TZ").is_ok_and(|zone| !zone.is_empty() && !zone.ends_with("UTC"));
    if is_variable_set && !has_zone && !is_interval(cron) {
        line.push_str("; TZ is ignored, so pass --tz to change the zone");
    }
    Ok(line)
}

fn is_interval(cron: &Cron) -> bool {
    cron.expression().contains("@every")
}

fn time_zone(cron: &Cron, schedule: &Schedule) -> Result<TimeZone, Failure> {
    let text = schedule.to_string();
    // An interval has no time zone of its own.
    let own_zone = text.strip_prefix("CRON_TZ=").and_then(|rest| rest.split(' ').next());
    TimeZone::get(own_zone.unwrap_or(cron.zone().trim()))
        .map_err(|error| Failure::new(End::Usage, &error))
}

fn coming_times(schedule: &Schedule) -> impl Iterator<Item = SystemTime> {
    #[expect(clippy::disallowed_methods, reason = "schedules follow the wall clock")]
    let now = SystemTime::now();
    schedule.times_after(now)
}

/// Returns `None` for a time beyond the year 9999.
fn local(time: SystemTime, zone: &TimeZone) -> Option<String> {
    let time = Timestamp::try_from(time).ok()?.to_zoned_datetime(zone.clone());
    Some(time.strftime(FORMAT).to_string())
}
