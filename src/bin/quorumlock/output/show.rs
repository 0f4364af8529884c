//! Table and JSON output.

use std::{
    io::{self, Write},
    sync::OnceLock,
    time::Duration,
};

use anstream::{AutoStream, ColorChoice};
use quorumlock::Holder;
use serde_json::Value;
use tabwriter::TabWriter;

/// The limits on the length of a message and of a cell, in characters.
const MAX_TEXT: usize = 4096;
const MAX_CELL: usize = 1024;
/// A row with a longer cell is not aligned, so that it does not widen the other rows.
const MAX_COLUMN_WIDTH: usize = 80;

/// Prints `all` as JSON, or the array at the JSON pointer `path` as a table.
pub(crate) fn show(as_json: bool, all: &Value, path: &str, columns: &[&str]) {
    if as_json {
        return show_json(all);
    }
    let rows = all.pointer(path).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let has_colours = AutoStream::choice(&io::stdout()) != ColorChoice::Never;
    finish_write(write_table(io::stdout().lock(), rows, columns, has_colours));
}

/// Prints `value` as JSON.
pub(crate) fn show_json(value: &Value) {
    write(json(value));
}

/// The first error on stdout.
static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Writes to stdout. An error is reported at exit, so that it cannot interrupt a change to the servers.
pub(crate) fn write(text: impl AsRef<[u8]>) {
    finish_write(io::stdout().write_all(text.as_ref()));
}

/// Flushes stdout and records any error, except that the reader has closed the pipe.
pub(crate) fn finish_write(written: io::Result<()>) {
    let Err(error) = written.and_then(|()| io::stdout().flush()) else { return };
    if error.kind() != io::ErrorKind::BrokenPipe {
        WRITE_ERROR.set(error).ok();
    }
}

pub(crate) fn write_error() -> Option<&'static io::Error> {
    WRITE_ERROR.get()
}

/// Writes a table. With colours, servers that cannot vote are red.
fn write_table(
    mut output: impl Write,
    rows: &[Value],
    columns: &[&str],
    has_colours: bool,
) -> io::Result<()> {
    let head = columns.iter().map(|column| column.trim_end_matches("_ms").to_uppercase());
    let mut lines: Vec<(Vec<String>, bool)> = vec![(head.collect(), false)];
    for row in rows {
        let cells = columns.iter().map(|column| cell(row.get(column), column.ends_with("_ms")));
        let cannot_vote = row.get("votes") == Some(&Value::Bool(false));
        lines.push((cells.collect(), has_colours && cannot_vote));
    }

    // The last cell is never padded.
    let is_wide = |cells: &[String]| {
        cells.iter().rev().skip(1).any(|cell| cell.chars().count() > MAX_COLUMN_WIDTH)
    };
    let mut aligned = TabWriter::new(Vec::new()).minwidth(0);
    for (cells, _) in lines.iter().filter(|(cells, _)| !is_wide(cells)) {
        writeln!(aligned, "{}", cells.join("\t"))?;
    }
    let aligned = aligned.into_inner().map_err(io::Error::other)?;
    let aligned = String::from_utf8_lossy(&aligned);
    let mut aligned = aligned.lines();

    for (cells, is_red) in &lines {
        let unaligned = cells.join("  ");
        let text = if is_wide(cells) { &unaligned } else { aligned.next().unwrap_or_default() };
        let (start, end) = if *is_red { ("\x1b[31m", "\x1b[0m") } else { ("", "") };
        writeln!(output, "{start}{}{end}", text.trim_end())?;
    }
    Ok(())
}

fn cell(value: Option<&Value>, is_milliseconds: bool) -> String {
    match value {
        Some(Value::String(text)) => shortened(text, MAX_CELL),
        Some(Value::Bool(flag)) => (if *flag { "yes" } else { "no" }).to_owned(),
        Some(Value::Null) | None => String::new(),
        Some(ms) if is_milliseconds => duration(Duration::from_millis(ms.as_u64().unwrap_or(0))),
        Some(number) => number.to_string(),
    }
}

fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        ..120 => format!("{duration:.1?}"),
        seconds @ 120..3_600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m", seconds / 3_600, seconds % 3_600 / 60),
    }
}

/// Converts a TTL to milliseconds. `Duration::MAX` stands for a key that never expires.
pub(crate) fn lifetime(ttl: Duration, as_json: bool) -> Value {
    match u64::try_from(ttl.as_millis()) {
        Ok(ms) => ms.into(),
        Err(_) if as_json => Value::Null,
        Err(_) => "forever".into(),
    }
}

/// Escapes and truncates untrusted text, such as lock names, identities and server errors.
pub(crate) fn printable(text: &str) -> String {
    shortened(text, MAX_TEXT)
}

/// Names a holder in a sentence. Keys that other programs write, such as `etcdctl lock`, have no identity.
fn holder_name(holder: &Holder) -> &str {
    if holder.identity().is_empty() { "an unidentified client" } else { holder.identity() }
}

/// Describes a whole lock by one of its holders.
pub(crate) fn held_by(holder: &Holder) -> String {
    match (holder.is_reader(), holder.is_revoked()) {
        (true, true) => "held by readers, including a revoked one".to_owned(),
        (true, false) => format!("held by readers, including {}", holder_name(holder)),
        (false, _) => format!("held by {}", holder_name(holder)),
    }
}

/// Names one holder in a sentence about that acquisition alone.
pub(crate) fn printable_holder(holder: &Holder) -> String {
    let reader = if holder.is_reader() { "the reader " } else { "" };
    format!("{reader}{}", printable(holder_name(holder)))
}

fn shortened(text: &str, limit: usize) -> String {
    let mut shown: String = escape(text).take(limit.saturating_add(1)).collect();
    if let Some((end, _)) = shown.char_indices().nth(limit) {
        shown.replace_range(end.., "…");
    }
    shown
}

/// Escapes the characters that are not safe to display.
pub(super) fn escape(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(|c| if needs_escape(c) { c.escape_default().collect() } else { vec![c] })
}

/// Whether a character controls the terminal, breaks the line, reorders text or is invisible.
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{e0000}'..='\u{e007f}')
}

/// Formats JSON that is safe to display. The serializer only escapes the characters below a space.
fn json(value: &Value) -> String {
    let mut shown = String::new();
    for c in format!("{value:#}\n").chars() {
        if c > '~' && needs_escape(c) {
            shown.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Shortens an argument that may be the rest of an unquoted node list, if it contains a password.
pub(crate) fn without_password(argument: &str) -> String {
    let lowercase = argument.to_ascii_lowercase();
    let has_keyword =
        ["pass=", "password=", "passwd=", "pwd="].iter().any(|key| lowercase.contains(key));
    let has_login = argument.split_once('@').is_some_and(|(login, _)| login.contains("://"));
    match argument.split_inclusive([':', '=']).next() {
        Some(start) if has_keyword || has_login => format!("{start}..."),
        Some(_) | None => argument.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn table(rows: &[Value], columns: &[&str], has_colours: bool) -> String {
        let mut output = Vec::new();
        write_table(&mut output, rows, columns, has_colours).unwrap();
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn long_last_cell_is_aligned() {
        let state = "x".repeat(200);
        let rows = [json!({ "node": "redis-1:6379", "state": state })];
        let expected = format!("NODE          STATE\nredis-1:6379  {state}\n");
        assert_eq!(table(&rows, &["node", "state"], false), expected);
    }

    #[test]
    fn wide_characters_are_aligned() {
        let rows = [json!({ "a": "注文", "b": 1 }), json!({ "a": "abc", "b": 2 })];
        assert_eq!(table(&rows, &["a", "b"], false), "A     B\n注文  1\nabc   2\n");
    }

    #[test]
    fn untrusted_text_is_escaped_and_bounded() {
        let text = "é\n\u{9b}\u{202e}\u{2066}\u{e0041}";
        assert_eq!(printable(text), r"é\n\u{9b}\u{202e}\u{2066}\u{e0041}");
        assert_eq!(json(&text.into()).trim_end(), r#""é\n\u009b\u202e\u2066\udb40\udc41""#);
        assert_eq!(printable(&"\x1b".repeat(100_000)).chars().count(), MAX_TEXT + 1);
        let rows = [json!({ "a": "x".repeat(100_000) }), json!({ "a": "y", "b": 2 })];
        assert_eq!(
            table(&rows, &["a", "b"], false),
            format!("A  B\n{}…\ny  2\n", "x".repeat(MAX_CELL))
        );
    }

    #[test]
    fn table_aligns_columns_and_highlights_non_voters() {
        let rows = [
            json!({ "lock": "orders:42", "left_ms": 9000 }),
            json!({ "lock": "b\x1b[2J", "votes": false }),
        ];
        let plain = "LOCK        LEFT\norders:42   9.0s\nb\\u{1b}[2J\n";
        assert_eq!(table(&rows, &["lock", "left_ms"], false), plain);
        let coloured = table(&rows, &["lock", "left_ms"], true);
        assert!(coloured.ends_with("\x1b[31mb\\u{1b}[2J\x1b[0m\n"), "{coloured:?}");
    }
}
