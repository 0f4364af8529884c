//! Parses, formats and divides durations.

use std::time::Duration;

use jiff::fmt::friendly::SpanPrinter;
use quorumlock::internal::{may_mean_months, parse_duration};

/// Parses a duration such as `30s`, `1.5h` or `1h30m`. Case is ignored, and the default unit is seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok_or_else(|| "expected a duration such as 500ms, 1.5s, 5m, 1h30m or 1d".into())
}

/// Like [`parse`], but rejects zero.
pub(crate) fn parse_positive(text: &str) -> Result<Duration, String> {
    let duration = parse(text)?;
    if duration.is_zero() { Err("must be greater than zero".into()) } else { Ok(duration) }
}

/// Like [`parse_positive`], but rejects a number that may be meant in milliseconds, because a restart stops
/// all clients for `max_ttl`.
pub(crate) fn parse_max_ttl(text: &str) -> Result<Duration, String> {
    const MAX_WITHOUT_UNIT: Duration = Duration::from_secs(1_000);

    let duration = parse_positive(text)?;
    if duration >= MAX_WITHOUT_UNIT && !text.contains(char::is_alphabetic) {
        return Err("needs a unit from 1000 upwards, as in \"30000ms\" or \"30s\"".into());
    }
    Ok(duration)
}

/// Like [`parse`], for a duration that is long enough to be meant in months.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    if may_mean_months(text) {
        return Err("M is ambiguous; write m for minutes, or 720h for 30 days".into());
    }
    parse(text)
}

/// Formats a duration as `1h 30m`.
pub(crate) fn format(duration: Duration) -> String {
    SpanPrinter::new().unsigned_duration_to_string(&duration)
}

/// Divides a duration, returning zero if `parts` is zero.
pub(crate) fn part(duration: Duration, parts: u32) -> Duration {
    duration.checked_div(parts).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_with_optional_unit() {
        let spans = [
            ("500ms", 500),
            ("30s", 30_000),
            ("30", 30_000),
            ("5m", 300_000),
            ("1d", 86_400_000),
            ("1.5d", 129_600_000),
            ("1d12h", 129_600_000),
            ("0.5 weeks", 302_400_000),
            ("0", 0),
            ("007", 7_000),
            ("1h30m", 5_400_000),
            ("1.5s", 1_500),
            ("0.5", 500),
            (".5", 500),
            ("5min", 300_000),
            ("30S", 30_000),
            ("5M", 300_000),
        ];
        for (text, ms) in spans {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse(text), Ok(duration), "{text}");
            assert_eq!(parse(&format(duration)), Ok(duration), "{text}");
        }
        for text in [
            "",
            "s",
            ".",
            "1x",
            "-1s",
            "1h30",
            "1,440m",
            "02:30:00",
            "1month",
            "d",
            "nan",
            "99999999999999999999s",
            "999999999999999999d",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
