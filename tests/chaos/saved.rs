//! Checks saved histories again, with today's checker.
//!
//! In a directory and its subdirectories, each `*.jsonl` file is a history.

use std::{
    error::Error,
    fs,
    path::{Path, PathBuf},
};

use quorumlock::conformance::chaos::History;

use crate::report::{Report, Source};

pub(crate) fn check(path: &Path, report: &Report<'_>) -> Result<(), String> {
    let files = files(path).map_err(|error| format!("cannot list {}: {error}", path.display()))?;
    if files.is_empty() {
        return Err(format!("HISTORY: {} contains no history", path.display()));
    }
    files.iter().try_for_each(|file| {
        check_file(file, report).map_err(|error| format!("cannot read {}: {error}", file.display()))
    })
}

fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        if path.is_dir() || path.extension().is_some_and(|end| end == "jsonl") {
            found.extend(files(&path)?);
        }
    }
    found.sort();
    Ok(found)
}

fn check_file(path: &Path, report: &Report<'_>) -> Result<(), Box<dyn Error>> {
    let text = fs::read_to_string(path)?;
    report.check(&History::from_json_lines(&text)?, Source::File(path));
    Ok(())
}
