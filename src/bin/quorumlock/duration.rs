//! Parses and divides durations.

use std::time::Duration;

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

/// Whether the first unit in `text` is `M`, which means minutes here, but months to systemd.
pub(crate) fn may_mean_months(text: &str) -> bool {
    let from_first_number = text.trim_start_matches(|c: char| !c.is_ascii_digit());
    let mut units = from_first_number.split(|c: char| !c.is_ascii_alphabetic());
    units.find(|unit| !unit.is_empty()) == Some("M")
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
