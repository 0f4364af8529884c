//! `quorumlock cron --next`: prints the coming run times.

use std::time::SystemTime;

use jiff::{Timestamp, tz::TimeZone};

use super::cron::schedule;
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

pub(crate) fn print(cron: &Cron, count: u16) -> Result<End, Failure> {
    let schedule = schedule(cron)?;
    if let Some(warning) = schedule.warning() {
        note(warning);
    }
    if !cron.jitter.is_zero() {
        note("each run starts up to --jitter after these times");
    }

    let text = schedule.to_string();
    // An interval has no time zone of its own.
    let own_zone = text.strip_prefix("CRON_TZ=").and_then(|rest| rest.split(' ').next());
    let zone = TimeZone::get(own_zone.unwrap_or(cron.tz.trim()))
        .map_err(|error| Failure::new(End::Usage, &error))?;

    #[expect(clippy::disallowed_methods, reason = "schedules follow the wall clock")]
    let now = SystemTime::now();
    let times = schedule.times_after(now).take(count.into());
    for time in times.map_while(|time| Timestamp::try_from(time).ok()) {
        write(format!("{}\n", time.to_zoned_datetime(zone.clone()).strftime(FORMAT)));
    }
    Ok(End::Exited(0))
}
