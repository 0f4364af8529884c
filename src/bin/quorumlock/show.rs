//! Table and JSON output.

use std::{
    env,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use serde_json::Value;

/// Prints `all` as JSON, or the array at the JSON pointer `path` as a table.
pub(crate) fn show(as_json: bool, all: &Value, path: &str, columns: &[&str]) {
    if as_json {
        return write(format!("{all:#}\n"));
    }
    let rows = all.pointer(path).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let has_colours = io::stdout().is_terminal() && env::var_os("NO_COLOR").is_none();
    write(table(rows, columns, has_colours));
}

/// Writes to stdout, ignoring errors such as a broken pipe.
pub(crate) fn write(text: impl AsRef<[u8]>) {
    io::stdout().write_all(text.as_ref()).ok();
}

/// Formats a table. With colours, servers that cannot vote are red.
fn table(rows: &[Value], columns: &[&str], has_colours: bool) -> String {
    let head = columns.iter().map(|column| column.trim_end_matches("_ms").to_uppercase());
    let mut lines: Vec<(bool, Vec<String>)> = vec![(false, head.collect())];
    lines.extend(rows.iter().map(|row| {
        let cells = columns.iter().map(|column| cell(row.get(column)));
        (row.get("votes") == Some(&Value::Bool(false)), cells.collect())
    }));
    let width = |column: usize| {
        let cells = lines.iter().filter_map(|(_, cells)| cells.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    let line = |(is_bad, cells): &(bool, Vec<String>)| {
        let cells = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}  "));
        let (red, end) = if *is_bad && has_colours { ("\x1b[31m", "\x1b[0m") } else { ("", "") };
        format!("{red}{}{end}\n", cells.collect::<String>().trim_end())
    };
    lines.iter().map(line).collect()
}

/// Formats a cell. Numbers are durations in milliseconds.
fn cell(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => printable(text),
        Some(Value::Bool(flag)) => (if *flag { "yes" } else { "no" }).to_owned(),
        Some(Value::Null) | None => String::new(),
        Some(ms) => format!("{:.1?}", Duration::from_millis(ms.as_u64().unwrap_or(0))),
    }
}

/// Escapes control characters, because lock names and identities are untrusted input.
pub(crate) fn printable(text: &str) -> String {
    let shown = |c: char| if c.is_control() { c.escape_default().collect() } else { c.to_string() };
    text.chars().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
