//! Checks links in the docs, and references to the docs from source files.

use std::{collections::BTreeMap, path::PathBuf};

use crate::{files_under, prose, read, root};

fn pages() -> Vec<PathBuf> {
    let mut pages = files_under("docs");
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docker/README.md"].map(PathBuf::from),
    );
    pages
}

/// Returns the targets of `[text](target)` links.
fn inline_links(prose: &str) -> impl Iterator<Item = &str> {
    prose.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

/// Returns the label and target of each `[label]: target` line.
fn definitions(prose: &str) -> impl Iterator<Item = (&str, &str)> {
    prose.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

/// Returns the local targets of both kinds of link.
fn links(prose: &str) -> Vec<&str> {
    let targets = inline_links(prose).chain(definitions(prose).map(|(_, target)| target));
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
    let mut found = 0_usize;
    for page in pages() {
        let text = prose(&read(&page));
        for link in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let folder = page.parent().expect("a folder");
            let target = if file.is_empty() { page.clone() } else { folder.join(file) };
            let target = root().join(&target).canonicalize().unwrap_or_default();
            assert!(target.exists(), "{}: {link}", page.display());
            let is_there =
                anchor.is_empty() || anchors(&prose(&read(&target))).iter().any(|a| a == anchor);
            assert!(is_there, "{}: no heading for {link}", page.display());
            found = found.saturating_add(1);
        }
    }
    assert!(found >= 20, "only {found} links found in the docs");
}

/// Rustdoc checks neither links to files nor anchors.
#[test]
fn included_pages_link_to_rustdoc_targets() {
    let overrides = read("src/manual/links.md");
    let overrides: BTreeMap<_, _> = definitions(&overrides).collect();
    let mut unused = overrides.clone();
    for page in ["docs/guide.md", "docs/guarantees.md"] {
        let text = prose(&read(page));
        for link in inline_links(&text) {
            let is_portable = link.starts_with('#') || link.starts_with("http");
            assert!(
                is_portable,
                "{page}: use a label for {link}, and add it to src/manual/links.md"
            );
        }
        for label in text.split("][").skip(1).filter_map(|rest| rest.split(']').next()) {
            let is_defined = definitions(&text).any(|(known, _)| known == label);
            assert!(is_defined, "{page}: [{label}] is not defined");
        }
        for (label, file) in definitions(&text).filter(|(_, file)| !file.starts_with("http")) {
            let target = unused.remove(label).or(overrides.get(label).copied());
            let target = target.unwrap_or_else(|| panic!("add [{label}] to src/manual/links.md"));
            assert!(!target.contains("docs.rs"), "[{label}]: the crate is not published");

            // A link to any other page leads to the API item on the same subject.
            if file.starts_with("guide.md") || file.starts_with("guarantees.md") {
                let module = format!("crate::{}", file.replace(".md", ""));
                assert_eq!(target, module, "{page}: [{label}]");
            }
        }
    }
    assert!(unused.is_empty(), "unused in src/manual/links.md: {unused:?}");
}

/// Covers error messages as well as comments.
#[test]
fn pages_referenced_in_source_exist() {
    let sources =
        ["src", "tests", "examples", "benches/suite/src"].into_iter().flat_map(files_under);
    for source in sources.chain([PathBuf::from("Cargo.toml")]) {
        let text = read(&source);
        for rest in ["`docs/", " docs/"].into_iter().flat_map(|start| text.split(start).skip(1)) {
            let is_in_path = |c: char| c.is_alphanumeric() || "/.-*".contains(c);
            let page = rest.split(|c| !is_in_path(c)).next().unwrap_or_default();
            let page = page.trim_end_matches('.');
            let is_there = root().join("docs").join(page).exists() || page.contains('*');
            assert!(is_there, "{}: docs/{page}", source.display());
        }
    }
}

/// Rustdoc does not check the anchor in a link to an included page.
#[test]
fn rustdoc_links_to_existing_headings() {
    for page in ["guide", "guarantees"] {
        let anchors = anchors(&prose(&read(format!("docs/{page}.md"))));
        for source in files_under("src") {
            let text = read(&source);
            for rest in text.split(&format!("crate::{page}#")).skip(1) {
                let anchor = rest.split([')', '\n']).next().unwrap_or_default();
                let is_there = anchors.iter().any(|known| known == anchor);
                assert!(is_there, "{}: {page}#{anchor}", source.display());
            }
        }
    }
}

/// Returns the manifest's tests and examples that need a feature, such as `--test chaos`.
fn targets_with_required_features() -> Vec<String> {
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    let mut found = Vec::new();
    for kind in ["test", "example"] {
        for target in manifest.get(kind).unwrap().as_array().unwrap() {
            let Some(features) = target.get("required-features") else { continue };

            // The crate's dev-dependency on itself enables `sim`.
            if features.as_array().unwrap().iter().any(|name| name.as_str() != Some("sim")) {
                let name = target.get("name").unwrap().as_str().unwrap();
                found.push(format!("--{kind} {name}"));
            }
        }
    }
    found
}

#[test]
fn cargo_commands_enable_features_if_their_target_requires_any() {
    let targets = targets_with_required_features();
    assert!(!targets.is_empty(), "failed to parse the manifest");

    for page in pages() {
        for command in read(&page).split(['`', '\n']).filter(|text| text.contains("cargo ")) {
            if targets.iter().any(|target| command.contains(target)) {
                assert!(command.contains("-features"), "{}: {command}", page.display());
            }
        }
    }
}
