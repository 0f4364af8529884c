//! Parses the durations of schedules and of the CLI.

use std::time::Duration;

use jiff::{SpanRelativeTo, fmt::friendly::SpanParser};

/// Parses a duration such as `30s`, `1.5h` or `1h30m`. Case is ignored, and the default unit is seconds.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim().to_ascii_lowercase();
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = text.strip_suffix(rest)?;
    // jiff would read `1,440m` as 1.44 minutes, and the time of day `02:30:00` as 2.5 hours.
    if number.is_empty() || rest.contains([',', ':']) {
        return None;
    }

    // jiff allows a fraction of an hour, but not of a longer unit.
    let (rest, factor) = match rest.trim_start() {
        "" => ("s", 1),
        "d" | "day" | "days" => ("h", 24),
        "w" | "week" | "weeks" => ("h", 7 * 24),
        _ => (rest, 1),
    };

    // The zero completes `.5`.
    let span = SpanParser::new().parse_span(format!("0{number}{rest}")).ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Duration::try_from(duration).ok()?.checked_mul(factor)
}

/// Whether the first unit of a duration is `M`, which means months to systemd and minutes to others.
#[must_use]
pub fn may_mean_months(duration: &str) -> bool {
    let mut units = duration.split(|c: char| !c.is_ascii_alphabetic());
    units.find(|unit| !unit.is_empty()) == Some("M")
}
