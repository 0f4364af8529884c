//! Parses and divides durations.

use std::time::Duration;

use quorumlock::internal::may_mean_months;

/// Parses a duration such as `30s`, `1.5h` or `1h30m`. Case is ignored, and the default unit is seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let text = text.trim().to_ascii_lowercase();
    let leading_zero = if text.starts_with('.') { "0" } else { "" };
    let is_bare_number = text.chars().all(|c| c.is_ascii_digit() || c == '.');
    let default_unit = if is_bare_number { "s" } else { "" };

    humantime::parse_duration(&format!("{leading_zero}{text}{default_unit}"))
        .ok()
        .filter(|duration| *duration <= Duration::from_millis(u64::MAX))
        .ok_or_else(|| "expected a duration such as 500ms, 1.5s, 5m, 1h30m or 1d".into())
}

/// Like [`parse`], but rejects zero.
pub(crate) fn parse_positive(text: &str) -> Result<Duration, String> {
    let duration = parse(text)?;
    if duration.is_zero() { Err("must be greater than zero".into()) } else { Ok(duration) }
}

/// Like [`parse`], for a duration that is long enough to be meant in months.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    if may_mean_months(text) {
        return Err("M is ambiguous; write m for minutes, or 720h for 30 days".into());
    }
    parse(text)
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
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in [
            "",
            "s",
            ".",
            "1x",
            "-1s",
            "1h30",
            "nan",
            "99999999999999999999s",
            "999999999999999999d",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
