//! Parses human-readable durations.

use std::time::Duration;

const UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses a duration such as `30s`, `5m` or `1d`. The default unit is seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let at = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(at);
    let unit = if unit.is_empty() { "s" } else { unit };
    let span = UNITS.iter().find(|(name, _)| *name == unit).and_then(|(_, ms)| {
        let number: u64 = number.parse().ok()?;
        number.checked_mul(*ms)
    });
    span.map(Duration::from_millis)
        .ok_or_else(|| "expected a duration such as 500ms, 30s, 5m, 2h or 1d".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_with_optional_unit() {
        let spans =
            [("500ms", 500), ("30s", 30_000), ("30", 30_000), ("5m", 300_000), ("1d", 86_400_000)];
        for (text, ms) in spans {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in
            ["", "s", "1w", "-1s", "1.5s", "1 s", "99999999999999999999s", "999999999999999999d"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
