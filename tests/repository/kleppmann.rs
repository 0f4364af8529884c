//! Checks the links and test names in `docs/kleppmann`.

use std::path::PathBuf;

use crate::{files_under, prose, read, root};

const DOCS: &str = "docs/kleppmann";

/// Returns each page's file name and its text without code blocks.
fn chapters() -> Vec<(String, String)> {
    let chapter = |path: PathBuf| {
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        (name, prose(&read(path)))
    };
    files_under(DOCS).into_iter().map(chapter).collect()
}

/// Returns the label and target of each link definition.
fn defined(prose: &str) -> Vec<(&str, &str)> {
    prose.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: ")).collect()
}

/// Returns the labels referenced as `[label]` or `[text][label]`.
fn used(prose: &str) -> Vec<&str> {
    let lines = prose.split_inclusive('\n').filter(|line| !line.contains("]: "));
    let brackets = lines.flat_map(|line| line.split('[').skip(1));
    // In `[text][label]`, skip the text.
    brackets.filter(|link| !link.ends_with(']')).filter_map(|link| link.split(']').next()).collect()
}

/// Returns the tests cited in list items of the form "- `tests/file.rs`: `name`".
fn tests(prose: &str) -> Vec<(&str, &str)> {
    let named = prose.lines().filter_map(|line| line.strip_prefix("- `tests/")?.split_once("`: `"));
    named.filter_map(|(file, rest)| Some((file, rest.split_once('`')?.0))).collect()
}

#[test]
fn links_resolve_in_markdown_and_rustdoc() {
    let in_rustdoc = read("src/manual/kleppmann/links.md");
    let in_rustdoc = defined(&in_rustdoc);
    for (file, text) in chapters() {
        let defined = defined(&text);
        for label in used(&text) {
            assert!(defined.iter().any(|(known, _)| *known == label), "{file}: [{label}]");
        }
        for (label, target) in defined {
            assert!(used(&text).contains(&label), "{file}: [{label}] is not used");
            if target.starts_with("http") {
                continue;
            }
            assert!(root().join(DOCS).join(target).is_file(), "{file}: {target}");
            let is_known = in_rustdoc.iter().any(|(known, _)| *known == label);
            assert!(is_known, "{file}: [{label}] has no rustdoc target");
        }
    }
}

#[test]
fn chapters_are_in_rustdoc_and_cite_existing_tests() {
    let module = read("src/manual/kleppmann/mod.rs");
    let mut named = 0_usize;
    for (file, text) in chapters() {
        assert!(module.contains(&format!("{DOCS}/{file}\")")), "{file} is not included");
        for (source, test) in tests(&text) {
            let source = read(format!("tests/{source}"));
            assert!(source.contains(&format!("fn {test}(")), "{file}: {test} does not exist");
            named = named.saturating_add(1);
        }
    }
    assert!(named >= 10, "the chapters cite only {named} tests");
}
