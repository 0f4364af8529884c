//! Enforces conventions for the manifest and for source file length.

use crate::{files_under, read};

/// A longer file probably has more than one responsibility.
const LINES: usize = 450;

#[test]
fn manifest_entries_are_documented_and_features_are_opt_in() {
    let manifest = read("Cargo.toml");
    let (mut section, mut above, mut found) = ("", "", 0_usize);
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        }
        let is_explained = section.ends_with("dependencies]") || section == "[features]";
        // Indented lines and closing brackets continue the previous entry.
        if is_explained && line.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            assert!(above.starts_with("# ") || line == "default = []", "{line}: missing comment");
            found = found.saturating_add(1);
        }
        above = line;
    }
    assert!(found > 5, "failed to parse the manifest");
    assert!(manifest.contains("\nunsafe_code = \"forbid\"\n"));
}

#[test]
fn source_files_respect_line_limit() {
    let long: Vec<String> = files_under("src")
        .into_iter()
        .map(|path| (read(&path).lines().count(), path))
        .filter(|(lines, _)| *lines > LINES)
        .map(|(lines, path)| format!("{}: {lines} lines", path.display()))
        .collect();
    assert!(long.is_empty(), "above {LINES} lines: {long:?}");
}
