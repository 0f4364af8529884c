//! Checks links in the docs, and references to the docs from source files.

use std::path::PathBuf;

use crate::{files_under, prose, read, root};

/// The documentation included in the published crate.
const PACKAGED: [&str; 5] = ["docs", "README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE"];

fn pages() -> Vec<PathBuf> {
    let mut pages = files_under("docs");
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docker/README.md"].map(PathBuf::from),
    );
    pages
}

/// Returns the local targets of `[text](target)` links.
fn links(prose: &str) -> Vec<&str> {
    let targets = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.starts_with("http")).collect()
}

/// Returns the anchors generated from a page's headings.
fn anchors(prose: &str) -> Vec<String> {
    let headings = prose.lines().filter(|line| line.starts_with('#'));
    let name = |heading: &str| -> String {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || *c == '-').collect()
    };
    headings.map(name).collect()
}

#[test]
fn doc_links_resolve() {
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
    assert!(found >= 20, "only {found} links found in the docs");
}

#[test]
fn pages_referenced_in_source_exist() {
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
