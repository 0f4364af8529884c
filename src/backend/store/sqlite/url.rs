//! Parses `sqlite://` URLs as sqlx writes them.

use std::path::PathBuf;

use percent_encoding::percent_decode_str;

/// Returns the path in a URL that starts with `sqlite:`, or the reason why it is invalid.
pub(crate) fn parse(url: &str) -> Result<PathBuf, &'static str> {
    let rest = url.split_once(':').map_or_default(|(_, rest)| rest);
    let rest = rest.trim_prefix("//");
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let path = percent_decode_str(path).decode_utf8().map_err(|_| "the path is not UTF-8")?;

    if path.contains(":memory:") || query.contains("mode=memory") {
        Err("an in-memory database is not shared; use memory:// for locks within one process")
    } else if path.contains(",sqlite:") {
        Err("this backend takes one URL")
    } else if path.is_empty() {
        Err("the path is missing, as in sqlite:///var/lib/app/locks.db")
    } else if path.starts_with("~/") {
        Err("~ is not expanded; use an absolute path, as in sqlite:///var/lib/app/locks.db")
    } else if !matches!(query, "" | "mode=rwc") {
        Err("the only supported parameter is mode=rwc; write a ? in the path as %3F")
    } else {
        Ok(path.into_owned().into())
    }
}
