//! Checks `docs/audit.md` against the code and the mutants.

use std::{collections::BTreeMap, path::Path};

use crate::{
    files_under,
    mutants::{
        catalog,
        source::{Site, locate, sources},
    },
    read, root,
};

const REDIS: &str = "src/backend/redis";

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the cell of each row that names its code.
fn rows(guide: &str) -> BTreeMap<&str, &str> {
    let rows = guide.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" | ");
        Some((cells.next()?, cells.nth(1)?))
    });
    rows.collect()
}

/// Whether the type's methods are in this source, and it defines the function.
fn defines(text: &str, name: &str) -> bool {
    let (owner, function) = name.rsplit_once("::").unwrap_or(("", name));
    let is_definition =
        |keyword| ['(', '<'].iter().any(|end| text.contains(&format!("{keyword} {function}{end}")));
    let has_owner = owner.is_empty()
        || text.lines().any(|line| line.starts_with("impl") && line.contains(&format!(" {owner}")));
    has_owner && (is_definition("fn") || is_definition("function"))
}

#[test]
fn guide_names_only_existing_code() {
    let mut files = files_under("src");
    files.extend(
        files_under("tests").into_iter().filter(|path| !path.iter().any(|part| part == "target")),
    );
    files.retain(|path| path.extension().is_some_and(|kind| kind == "rs" || kind == "lua"));
    let texts: Vec<_> = files.iter().map(read).collect();

    let exists = |name: &str| {
        let is_redis_file = |path: &Path| path.starts_with(REDIS) && path.ends_with(name);
        root().join(name).exists()
            || root().join(REDIS).join(name).exists()
            || files.iter().any(|path| is_redis_file(path))
            || texts.iter().any(|text| defines(text, name))
    };
    assert!(!exists("Gate::no_such_method") && !exists("Votes::reclaim") && !exists("none.lua"));

    let guide = read("docs/audit.md");
    let unknown: Vec<_> = code_spans(&guide).filter(|name| !exists(name)).collect();
    assert_eq!(unknown, ["FuturesUnordered"]);
}

#[test]
fn design_names_the_function_and_file_of_each_step() {
    let design = read("docs/design.md");
    let section = design.split("### Acquisition").nth(1).unwrap().split("###").next().unwrap();
    let steps: Vec<Vec<_>> = (section.lines().filter(|line| line.ends_with(".rs` |")))
        .map(|row| code_spans(row).collect())
        .collect();
    assert!(steps.len() >= 5, "failed to parse the steps");
    for spans in steps {
        let file = Path::new(REDIS).join(spans.last().unwrap());
        assert!(defines(&read(file), spans.first().unwrap()), "{spans:?}");
    }
}

fn is_named(site: &Site<'_>, folders: &str) -> bool {
    let path = &site.source.path;
    code_spans(folders)
        .any(|name| path.starts_with(name) || path.starts_with(Path::new(REDIS).join(name)))
}

#[test]
fn mutants_that_break_safety_lie_in_trusted_code() {
    let guide = read("docs/audit.md");
    let mut untested = rows(&guide);
    let rows = untested.clone();
    let sources = sources(root());

    let mut outside = Vec::new();
    for mutant in catalog::mutants(root()) {
        let Some(row) = mutant.invariant.as_deref() else { continue };
        let held_by = rows.get(row).unwrap_or_else(|| panic!("{}: no row {row}", mutant.name));
        untested.remove(row);

        let site = locate(&sources, &mutant).unwrap();
        let is_in_core = site.source.path.starts_with(Path::new(REDIS).join("safety"));
        if !is_in_core && !site.source.is_lua && !is_named(&site, held_by) {
            outside.push(mutant.name);
        }
    }
    assert!(outside.is_empty(), "move these decisions into the core: {outside:?}");
    assert!(untested.keys().eq([&"Row"]), "rows without a mutant: {:?}", untested.keys());
}

#[test]
fn only_trusted_code_vouches_to_the_core() {
    let sources = sources(root());
    let core = Path::new(REDIS).join("safety");
    for (call, trusted) in [
        ("into_sent", &["driver/in_flight/exchange.rs"][..]),
        (".confirmed(", &["driver/in_flight/mod.rs", "driver/worker/outcomes.rs"]),
        (".for_lineage(", &["driver/tickets.rs"]),
        ("Ended::by_shutdown(", &["quorum/acquiring.rs"]),
    ] {
        let callers = sources.iter().filter(|source| {
            let production = source.text.split("\n#[cfg(test)]").next().unwrap();
            // `RedisLink::confirmed` has no argument, and only starts a check.
            production.replace(".confirmed()", "").contains(call) && !source.path.starts_with(&core)
        });
        let callers: Vec<_> = callers.map(|source| source.path.clone()).collect();
        let trusted: Vec<_> = trusted.iter().map(|path| Path::new(REDIS).join(path)).collect();
        assert_eq!(callers, trusted, "{call}");
    }
}
