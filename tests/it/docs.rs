//! The docs lead somewhere: their links, and the pages that sources name.

use std::path::PathBuf;

use crate::{files_under, prose, read, root};

/// What a user gets with the crate, besides the sources.
const PACKAGED: [&str; 5] = ["docs", "README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE"];

fn pages() -> Vec<PathBuf> {
    let mut pages = files_under("docs");
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docker/README.md"].map(PathBuf::from),
    );
    pages
}

/// The targets of links like `[text](target)` that lead to files.
fn links(prose: &str) -> Vec<&str> {
    let targets = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.starts_with("http")).collect()
}

/// The names of the places on a page: its headings without punctuation.
fn anchors(prose: &str) -> Vec<String> {
    let headings = prose.lines().filter(|line| line.starts_with('#'));
    let name = |heading: &str| -> String {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || *c == '-').collect()
    };
    headings.map(name).collect()
}

#[test]
fn every_link_leads_to_a_file_and_a_heading_that_exist() {
    let (mut found, top) = (0_usize, root().canonicalize().expect("a path"));
    for page in pages() {
        let text = prose(&read(&page));
        for link in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let folder = page.parent().expect("a folder");
            let target = if file.is_empty() { page.clone() } else { folder.join(file) };
            let target = root().join(&target).canonicalize().unwrap_or_default();
            assert!(target.is_file(), "{}: {link}", page.display());
            let is_there =
                anchor.is_empty() || anchors(&prose(&read(&target))).iter().any(|a| a == anchor);
            assert!(is_there, "{}: no heading for {link}", page.display());
            let is_packaged = PACKAGED.iter().any(|part| target.starts_with(top.join(part)));
            assert!(is_packaged, "{}: {link} is not in the package", page.display());
            found = found.saturating_add(1);
        }
    }
    assert!(found >= 20, "{found} links are found in the docs");
}

#[test]
fn every_page_that_a_source_names_exists() {
    let sources =
        ["src", "tests", "examples", "benches/suite/src"].into_iter().flat_map(files_under);
    for source in sources.chain([PathBuf::from("Cargo.toml")]) {
        let text = read(&source);
        for rest in
            text.split("`docs/").skip(1).filter(|rest| rest.starts_with(char::is_alphanumeric))
        {
            let page = rest.split('`').next().unwrap_or_default();
            let is_there = root().join("docs").join(page).exists() || page.contains('*');
            assert!(is_there, "{}: docs/{page}", source.display());
        }
    }
}
