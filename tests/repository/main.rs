//! Checks the repository itself: the crate's structure and public types, the docs, the manifest and the scripts.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a failing test may panic"
)]

mod layering;
mod send_sync;
mod manifest;
mod mutants;
mod audit;
mod kleppmann;
mod docs;
#[cfg(unix)]
mod run_script;
#[cfg(unix)]
mod ci_script;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the directory that contains `Cargo.toml`.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Lists a directory recursively, returning sorted paths relative to the repository root.
fn files_under(folder: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::from(folder)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("a folder") {
            let entry = entry.expect("an entry");
            let path = folder.join(entry.file_name());
            if entry.file_type().expect("a type").is_dir() {
                folders.push(path);
            } else {
                files.push(path);
            }
        }
    }
    files.sort();
    assert!(!files.is_empty(), "nothing under {folder}");
    files
}

/// Reads a file relative to the repository root.
#[track_caller]
fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Strips code blocks from Markdown.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}
